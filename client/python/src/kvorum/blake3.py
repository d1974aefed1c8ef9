"""The two uses of BLAKE3: hashes of keys and values, and digests of secrets."""

from blake3 import blake3


def hash16(data: bytes) -> bytes:
    """The first 16 bytes of the hash.

    >>> hash16(b"").hex()
    'af1349b9f5f9a1a6a0404dea36dcc949'
    """
    return blake3(data).digest(length=16)


def derived(context: str, material: bytes) -> bytes:
    """The 32 bytes of the key derivation mode.

    >>> derived("kvorum 2026-11 access token", bytes(40)).hex()[:16]
    '0ce81e79fee1cbe1'
    """
    return blake3(material, derive_key_context=context).digest()


pure_hash16 = hash16
"""A compatibility alias of :func:`hash16`."""

is_fast = True
"""Always true. Kept for compatibility."""
