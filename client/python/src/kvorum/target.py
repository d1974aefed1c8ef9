"""The output file of a download. An existing file is replaced only on success, and keeps its owner, permissions and links."""

import contextlib
import errno
import os
import secrets
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

Target = str | os.PathLike[str] | IO[bytes]
"""Where a value is written: a path, or a binary file."""


@contextlib.contextmanager
def opened(target: Target) -> Iterator[IO[bytes]]:
    """Opens the target. For a path, writes a temporary file in the same directory and moves it into place after syncing."""
    if not isinstance(target, str | os.PathLike):
        yield target
        return
    path = Path(target)
    if _is_descriptor(path) or (path.exists() and not path.is_file()):
        with path.open("ab") as stream:
            yield stream
        return
    place = path.resolve()
    if place.exists() and not os.access(place, os.W_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), os.fspath(target))
    beside = place.with_name(f".kvorum-{secrets.token_hex(8)}.part")
    try:
        with _created(beside, place, target) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
            if not _moved(file, beside, place):
                file.seek(0)
                with place.open("wb") as old:
                    shutil.copyfileobj(file, old)
                    old.flush()
                    os.fsync(old.fileno())
    finally:
        with contextlib.suppress(OSError):
            beside.unlink()


def _is_descriptor(path: Path) -> bool:
    """Whether the path is a descriptor such as ``/dev/stdout``, which may point to a log that must not be replaced."""
    return any(each.parent.resolve() == Path("/dev/fd").resolve() for each in (path, _followed(path)))


def _followed(path: Path) -> Path:
    return path.parent / path.readlink() if path.is_symlink() else path


def _created(beside: Path, place: Path, target: str | os.PathLike[str]) -> IO[bytes]:
    """The new file. An error names the path that the caller gave."""
    mode = 0o600 if place.exists() else 0o666
    try:
        return open(beside, "x+b", opener=lambda name, flags: os.open(name, flags, mode))
    except OSError as error:
        if place.exists() and error.errno in (errno.EACCES, errno.EROFS):
            # The file may be written, but not its directory.
            return tempfile.TemporaryFile()
        raise OSError(error.errno, error.strerror, os.fspath(target)) from None


def _moved(file: IO[bytes], beside: Path, place: Path) -> bool:
    """Renames the new file, unless the old one would lose its owner or its hard links, or is a mount point."""
    if not place.exists():
        beside.replace(place)
        return True
    old = place.stat()
    if old.st_nlink > 1:
        return False
    try:
        os.fchown(file.fileno(), old.st_uid, old.st_gid)
        os.fchmod(file.fileno(), stat.S_IMODE(old.st_mode))
        beside.replace(place)
    except OSError:
        return False
    return True
