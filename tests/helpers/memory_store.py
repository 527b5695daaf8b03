"""A substitute for torch's `HashStore`, which its builds for Windows lack; `conftest.py` installs it there."""

import threading
from datetime import timedelta

from torch.distributed import DistStoreError, Store

_kept = []  # a `PrefixStore` does not keep the Python part of its store alive


def _bytes(value):
    return value.encode() if isinstance(value, str) else bytes(value)


class MemoryStore(Store):
    def __init__(self):
        super().__init__()
        self._values, self._changed = {}, threading.Condition()
        _kept.append(self)

    def set(self, key, value):
        with self._changed:
            self._values[key] = _bytes(value)
            self._changed.notify_all()

    def get(self, key):
        with self._changed:
            self.wait([key])
            return self._values[key]

    def add(self, key, amount):
        with self._changed:
            self.set(key, str(total := int(self._values.get(key, 0)) + amount))
            return total

    def append(self, key, value):
        with self._changed:
            self.set(key, self._values.get(key, b"") + _bytes(value))

    def compare_set(self, key, expected, desired):
        with self._changed:
            if self._values.get(key, b"") == _bytes(expected):
                self.set(key, desired)
            return self._values.get(key, _bytes(expected))

    def delete_key(self, key):
        with self._changed:
            return self._values.pop(key, None) is not None

    def check(self, keys):
        with self._changed:
            return all(key in self._values for key in keys)

    def wait(self, keys, timeout: timedelta | None = None):
        with self._changed:
            if not self._changed.wait_for(lambda: self.check(keys), (timeout or self.timeout).total_seconds()):
                raise DistStoreError(f"Wait timeout: {keys}")

    def list_keys(self):
        with self._changed:
            return list(self._values)

    def num_keys(self):
        return len(self._values)

    def clone(self):
        return self

    deleteKey, getNumKeys, listKeys = delete_key, num_keys, list_keys  # the names by which a `PrefixStore` calls them
