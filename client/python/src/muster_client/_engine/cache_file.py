"""The file that lets a cache start while the cluster is down. The Rust client uses the same format."""

import json
import logging
import os
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from .._core import arguments, codec
from .._core.cache import CacheState, Snapshot
from .tasks import now

logger = logging.getLogger("muster_client")

FORMAT = 1


@dataclass(frozen=True, slots=True)
class CacheFile:
    """The file of the cache of `prefix`. Its methods block, so they do not run on the I/O thread."""

    path: Path
    prefix: str

    def load(self) -> CacheState:
        """Returns the saved contents, marked as stale. If the file is missing or unusable, nothing is known."""
        try:
            return self._parse(self.path.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, *codec.MALFORMED) as error:
            logger.warning("ignoring the cache file %s: %r", self.path, error)
        return CacheState()

    def save(self, snapshot: Snapshot, confirmed_at: float) -> None:
        """Replaces the file atomically and durably."""
        contents = {
            "format": FORMAT,
            "cluster": snapshot.cluster_id,
            "prefix": codec.key_to_json(arguments.encode_prefix(self.prefix)),
            "revision": snapshot.revision,
            # This is when the entries were last known to be current, so that their age survives a restart.
            "saved_at_ms": max(round((time.time() - (now() - confirmed_at)) * 1000), 0),
            "entries": [codec.entry_to_json(entry) for entry in snapshot.values()],
        }
        # A temporary file is created with mode 0600.
        descriptor, temporary = tempfile.mkstemp(dir=self.path.parent, prefix=f".{self.path.name}.")
        try:
            with os.fdopen(descriptor, "w") as file:
                json.dump(contents, file, separators=(",", ":"))
                file.flush()
                os.fsync(descriptor)
            Path(temporary).replace(self.path)
        finally:
            Path(temporary).unlink(missing_ok=True)
        _sync_directory(self.path.parent)

    def _parse(self, text: bytes) -> CacheState:
        contents = json.loads(text)
        if contents["format"] != FORMAT:
            raise ValueError(f"it has format {contents['format']}, and this release reads only format {FORMAT}")
        if codec.key_from_json(contents["prefix"]) != self.prefix:
            raise ValueError(f"it belongs to the prefix {contents['prefix']}")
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


def _sync_directory(directory: Path) -> None:
    if sys.platform != "win32":
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
