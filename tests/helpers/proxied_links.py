"""Routes the links of a forked rank through proxies on loopback, which can reset, forget or throttle them."""

import re
import threading

from benchmarks.shared.proxy import FaultyProxy
from lightning_gossip.membership import process_groups
from lightning_gossip.transport import link
from lightning_gossip.transport.gloo_store import RendezvousStore

_SOCKADDR = re.compile(rb"(?<=\x02\x00)..(?=\x7f\x00\x00\x01)", re.DOTALL)


class ProxiedLinks:
    """Changes this process for good. Only links whose names match ``peers`` get a `FaultyProxy`."""

    def __init__(self, peers="", **settings):
        self.proxies, self._settings = {}, settings
        device, get = link.gloo_device, RendezvousStore.get

        def through_proxy(store, key):
            name = threading.current_thread().name
            is_meant = re.search(peers, name) if name.startswith("link-") else peers == "group"
            return _SOCKADDR.sub(self._proxy_port, get(store, key)) if is_meant else get(store, key)

        link.gloo_device = lambda address=None: device("127.0.0.2")  # in gloo, the higher address dials
        if peers == "group":  # that of a custom loop with `min_replicas`
            process_groups.gloo_device = link.gloo_device
        RendezvousStore.get = through_proxy

    def _proxy_port(self, found):
        if (port := int.from_bytes(found[0])) not in self.proxies:
            self.proxies[port] = FaultyProxy(port)
            self.set()
        return self.proxies[port].port.to_bytes(2)

    def set(self, **settings):
        self._settings |= settings
        for proxy in list(self.proxies.values()):
            vars(proxy).update(self._settings)

    def inject(self, fault):
        assert self.forwarded, "the links bypass the proxies"
        for proxy in list(self.proxies.values()):
            getattr(proxy, fault)()

    @property
    def forwarded(self):
        return sum(proxy.forwarded for proxy in list(self.proxies.values()))
