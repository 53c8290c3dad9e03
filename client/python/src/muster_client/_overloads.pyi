# Lets type checkers reject a `put` without a value, with two values, or with two conditions.

from typing import Generic, TypedDict, TypeVar, overload

from typing_extensions import Unpack

from ._core.arguments import HasLeaseId
from .types import Duration, Key, Value

_R = TypeVar("_R")

class _Options(TypedDict, total=False):
    ttl: Duration | None
    lease: HasLeaseId | str | None
    keep_ttl: bool
    content_type: str | None
    message: str | None
    idempotency_key: str | None
    timeout: Duration | None

class Put(Generic[_R]):
    @overload
    def __call__(
        self, key: Key, value: Value, *, if_revision: int | None = None, **options: Unpack[_Options]
    ) -> _R: ...
    @overload
    def __call__(self, key: Key, value: Value, *, if_absent: bool, **options: Unpack[_Options]) -> _R: ...
    @overload
    def __call__(self, key: Key, value: Value, *, if_exists: bool, **options: Unpack[_Options]) -> _R: ...
    @overload
    def __call__(
        self, key: Key, *, json: object, if_revision: int | None = None, **options: Unpack[_Options]
    ) -> _R: ...
    @overload
    def __call__(self, key: Key, *, json: object, if_absent: bool, **options: Unpack[_Options]) -> _R: ...
    @overload
    def __call__(self, key: Key, *, json: object, if_exists: bool, **options: Unpack[_Options]) -> _R: ...
