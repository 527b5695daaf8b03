"""Whether the process of another rank has ended: on this host by its number, and on another one by its lifeline."""

from collections.abc import Callable, Sequence

from torch.distributed import Store

from lightning_gossip.coordination.scaling import is_large
from lightning_gossip.coordination.store.server import value_of
from lightning_gossip.host.addresses import gloo_addresses
from lightning_gossip.host.lifelines import Lifelines
from lightning_gossip.host.process_id import host_of, is_gone, own_process


class Processes:
    """What one rank knows of the processes of the others, by their names in the store, such as ``"2.0"``.

    Each method takes the calling thread's connection to the store.

    Args:
        own: identifies this process; by default as :func:`~lightning_gossip.host.process_id.own_process` does.
        is_gone: returns whether the process with such an identifier has ended, as far as this host can see.

    Attributes:
        lifelines: None until :meth:`listen`.
    """

    def __init__(self, own: str = "", is_gone: Callable[[str], bool] = is_gone) -> None:
        self.lifelines: Lifelines | None = None
        self.own = own or own_process()
        self._is_gone = is_gone
        self._identifiers: dict[str, str] = {}
        self._addresses: dict[str, str] = {}  # of the lifelines

    def publish(self, store: Store, name: str) -> None:
        """Let the others watch this process."""
        if self.lifelines is not None:
            store.set(f"lifeline/{name}", self.lifelines.address)
        store.set(f"process/{name}", self.own)

    def listen(self) -> None:
        """Open the port at which other hosts watch this process; :meth:`publish` it afterwards."""
        self.lifelines = _open_port()

    def started(self, store: Store, names: Sequence[str]) -> list[str]:
        """Return those of ``names`` that have published their processes. Many are read at once, when all have."""
        unknown = [name for name in names if name not in self._identifiers]
        keys = [f"process/{name}" for name in unknown]
        if not is_large(len(unknown)):
            for name in unknown:
                self.identifier(store, name)
        elif store.check(keys):
            self._identifiers.update(zip(unknown, map(bytes.decode, store.multi_get(keys)), strict=True))
            keys = [f"lifeline/{name}" for name in unknown]
            if store.check(keys):
                self._addresses.update(zip(unknown, map(bytes.decode, store.multi_get(keys)), strict=True))
        return [name for name in names if name in self._identifiers]

    def identifier(self, store: Store, name: str) -> str:
        """Return the identifier of a process; empty if it has not started."""
        if name not in self._identifiers and (process := value_of(store, f"process/{name}")) is not None:
            self._identifiers[name] = process.decode()
        return self._identifiers.get(name, "")

    def shares_host(self, store: Store, name: str) -> bool:
        """Whether a process has started on this host."""
        process = self.identifier(store, name)
        return bool(process) and host_of(process) == host_of(self.own)

    def is_gone(self, store: Store, name: str) -> bool:
        """Whether a process has ended without publishing its end. One on another host needs a lifeline."""
        if not (process := self.identifier(store, name)):
            return False
        if self.lifelines is None or self.shares_host(store, name):
            has_ended = self._is_gone(process)
        else:
            address = self._address(store, name)
            has_ended = bool(address) and self.lifelines.is_gone(name, address)
        return has_ended and not store.check([f"gone/{name}"])

    def watch(self, store: Store, own_name: str, names: Sequence[str]) -> None:
        """Keep lifelines with those of ``names`` on other hosts, which do the same; call it a few times a second."""
        for name in self.started(store, names):
            if not self.shares_host(store, name):
                self._reach(store, own_name, name)
        if self.lifelines is not None:
            self.lifelines.accept()

    def _reach(self, store: Store, own_name: str, name: str) -> None:
        """Keep a lifeline to a process on another host. It shows only the end of a process that it has reached."""
        if self.lifelines is None:  # a run on one host needs no port
            self.lifelines = _open_port()
            self.publish(store, own_name)
        if address := self._address(store, name):
            self.lifelines.reach(name, address)

    def _address(self, store: Store, name: str) -> str:
        """Return the address of a process's lifeline; empty if it has not published one."""
        if name not in self._addresses and (address := value_of(store, f"lifeline/{name}")) is not None:
            self._addresses[name] = address.decode()
        return self._addresses.get(name, "")

    def close(self) -> None:
        """Close the lifelines: to other hosts, this process has ended."""
        if self.lifelines is not None:
            self.lifelines.close()


def _open_port() -> Lifelines:
    return Lifelines(gloo_addresses()[0])
