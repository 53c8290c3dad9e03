"""The file that lets a cache start while the cluster is down. The Rust client uses the same format.

- A cache replaces only an empty file, or a cache file of its prefix. `client/testdata/cache_files.txt` has the cases.
- The file of an unrelated cluster may be the last copy of its keys, so it is first copied to `NAME.CLUSTER`.
"""

import json
import logging
import os
import stat
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

from .._core import arguments, codec
from .._core.cache import CacheState, Snapshot
from .tasks import now

logger = logging.getLogger("muster_client")

FORMAT = 1


class ForeignFileError(Exception):
    """A file is not this cache's own."""


@dataclass(frozen=True, slots=True)
class CacheFile:
    """The file of the cache of `prefix`. Its methods block, so they do not run on the I/O thread."""

    path: Path
    prefix: str

    def load(self) -> CacheState | None:
        """Returns the saved contents, marked as stale, or `None` if the file belongs to something else.

        If the file is missing or unusable, nothing is known.
        """
        try:
            return self._parse(self._read_own(self.path)[0])
        except ForeignFileError as error:
            logger.warning(
                "ignoring the cache file %s: %s; the cache leaves it alone and saves nothing, so choose another file, "
                "or move this one away and restart",
                self.path,
                error,
            )
            return None
        except FileNotFoundError:
            pass
        except (OSError, *codec.MALFORMED) as error:
            # The `repr` of a decoding error has the whole file, with its values.
            logger.warning("ignoring the cache file %s: %s: %s", self.path, type(error).__name__, error)
        return CacheState()

    def save(self, snapshot: Snapshot, confirmed_at: float, is_replaced: Callable[[str], bool]) -> None:
        """Saves a snapshot. `is_replaced` tells whether a restore or a recovery has replaced a cluster."""
        # Check at each save, because another program may have written the file since it was loaded.
        old, cluster_id = self._read_replaceable(self.path)
        if cluster_id and cluster_id != snapshot.cluster_id and not is_replaced(cluster_id):
            # Copy instead of renaming, because another process with this file may have saved the new cluster by now.
            copy = self.path.with_name(f"{self.path.name}.{quote(cluster_id, safe='')}")
            self._read_replaceable(copy)
            _replace_file(copy, old)
            logger.warning(
                "the cache of %r now follows an unrelated cluster; kept the last copy of cluster %s as %s",
                self.prefix,
                cluster_id,
                copy,
            )
        contents = {
            "format": FORMAT,
            "cluster": snapshot.cluster_id,
            "prefix": codec.key_to_json(arguments.encode_prefix(self.prefix)),
            "revision": snapshot.revision,
            # This is when the entries were last known to be current, so that their age survives a restart.
            "saved_at_ms": max(round((time.time() - (now() - confirmed_at)) * 1000), 0),
            "entries": [codec.entry_to_json(entry) for entry in snapshot.values()],
        }
        _replace_file(self.path, json.dumps(contents, separators=(",", ":")).encode())

    def _read_own(self, path: Path) -> tuple[bytes, str | None]:
        """Returns the bytes of `path` and the cluster that they come from, or raises `ForeignFileError`."""
        if not stat.S_ISREG(path.stat().st_mode):
            raise ForeignFileError("it is not a cache file")
        text = path.read_bytes()
        if not text:
            return text, None
        file_format, cluster_id, prefix = _parse_header(text)
        if file_format != FORMAT:
            raise ForeignFileError(f"it has format {file_format}, and this release reads only format {FORMAT}")
        if prefix != self.prefix:
            raise ForeignFileError(f"it belongs to the prefix {prefix!r}")
        return text, cluster_id

    def _read_replaceable(self, path: Path) -> tuple[bytes, str | None]:
        """Like `_read_own`, but a missing file counts as empty."""
        try:
            return self._read_own(path)
        except FileNotFoundError:
            return b"", None

    def _parse(self, text: bytes) -> CacheState:
        contents = json.loads(text)
        if not isinstance(contents["entries"], list):
            raise TypeError("its entries are not a list")
        revision = arguments.check_integer("revision", contents["revision"])
        prefix = arguments.encode_prefix(self.prefix)
        entries = {}
        for item in contents["entries"]:
            entry = codec.entry_from_json({**item, "base64": item["value"]})
            if not arguments.encode_key(entry.key).startswith(prefix):
                raise ValueError(f"the entry {entry.key} lacks the prefix")
            entries[entry.key] = entry
        age = max(time.time() - contents["saved_at_ms"] / 1000, 0)
        return CacheState(Snapshot(entries, revision, contents["cluster"], is_stale=True), now() - age)


def _parse_header(text: bytes) -> tuple[object, str | None, str]:
    """Returns the format, the cluster and the prefix, which tell whose file this is.

    They come before `revision`, so a corrupt file usually still has them. If a tool has sorted the fields, the whole
    file is parsed.
    """
    if (end := text.find(b'"revision"')) >= 0:
        for candidate in (text[:end].rstrip().removesuffix(b",") + b"}", text):
            with suppress(*codec.MALFORMED):
                header = json.loads(candidate)
                if isinstance(header["cluster"], str | None):
                    return header["format"], header["cluster"], codec.key_from_json(header["prefix"])
    raise ForeignFileError("it is not a cache file")


def _replace_file(path: Path, text: bytes) -> None:
    """Replaces a file atomically and durably."""
    # A temporary file is created with mode 0600.
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(path)
    finally:
        Path(temporary).unlink(missing_ok=True)
    _sync_directory(path.parent)


def _sync_directory(directory: Path) -> None:
    if sys.platform != "win32":
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
