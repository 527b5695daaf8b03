"""Codecs: how the values of an exchange become bytes, and how many bytes they take.

:mod:`.codec` has the interface; :mod:`.cast`, :mod:`.quantize` and :mod:`.sparse_sign` have one codec each; and
:mod:`.select` maps the ``wire_dtype`` argument to a codec. Codecs know nothing of models, ranks or transports.

Payloads have a fixed size, so that receivers allocate their buffers in advance and no sizes are exchanged. Checkpoints
contain payloads and the names of their formats; ``tests/replica/test_stored_format.py`` pins both.

Tests: ``tests/compression/``.
"""
