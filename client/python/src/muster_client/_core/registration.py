"""Decides which keys a registration writes.

A registration overwrites a key only once in each cluster. After that it writes the key only if it is absent, so two
processes never fight over a key.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from ..types import Entry
from .txn import Condition, Operation


class Claim(Enum):
    """What a registration last knew about one of its keys."""

    UNWRITTEN = auto()
    """It has not yet written the key in this cluster. It overwrites any value, which is usually a predecessor's."""
    HELD = auto()
    RELEASED = auto()
    """A pause has removed the key, or is removing it."""
    SUPERSEDED = auto()


@dataclass(frozen=True, slots=True)
class Plan:
    """A transaction, and the claims that hold once it has succeeded."""

    conditions: list[Condition] = field(default_factory=list)
    puts: list[Operation] = field(default_factory=list)
    claims: dict[str, Claim] = field(default_factory=dict)


def plan_writes(
    values: Mapping[str, bytes], claims: Mapping[str, Claim], found: Mapping[str, Entry], lease_id: str
) -> Plan:
    """Compares the wanted `values` with the entries that were `found` in the store."""
    plan = Plan()
    for key, value in values.items():
        plan.claims[key] = Claim.HELD
        if key in found and found[key].lease == lease_id:
            continue
        if claims[key] is Claim.UNWRITTEN:
            plan.puts.append(Operation.put(key, value, lease=lease_id))
        elif key not in found:
            plan.conditions.append(Condition.absent(key))
            plan.puts.append(Operation.put(key, value, lease=lease_id))
        else:
            plan.claims[key] = Claim.SUPERSEDED
    return plan
