"""Parameters in flat buffers: layout, encoding in chunks, and copies between GPU and host.

Tests: ``tests/replica/``.
"""
