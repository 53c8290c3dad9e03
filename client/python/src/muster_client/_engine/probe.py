"""Tells a frozen node from a slow upload.

Both look the same once the buffers have taken the request, so the client probes the node on another connection. An
upload that fills the link delays that probe too. A node therefore counts as silent only if another node, the *witness*,
responds much sooner.
"""

import asyncio
import contextlib
import math

from .._core.call import Activity, Exchange
from .._core.messages import NoResponseError
from .tasks import TimeLimitError, first_success, race
from .transport import Transport

WITNESS_ENDPOINTS = 3
"""Three endpoints include a live node when two out of five are down."""
MIN_STEP = 0.03
"""Limits the rate of probes if the hedge delay is very short."""


async def detect_stall(transport: Transport, activity: Activity, endpoints: list[str]) -> None:
    """Waits until an upload turns out to go to a silent node, and stops counting it as moving.

    On a fast network, this takes the hedge delay. `endpoints` are the known nodes.
    """
    pause = step = max(activity.hedge_delay / 3, MIN_STEP)
    while True:
        await asyncio.sleep(pause)
        pause = 3 * step
        witnesses = []
        for endpoint in endpoints[:WITNESS_ENDPOINTS]:
            with contextlib.suppress(NoResponseError):
                addresses = transport.addresses(endpoint) or await transport.look_up(endpoint, step)
                witnesses += [(endpoint, it) for it in addresses if not activity.is_awaiting(endpoint, it)]
        uploads = [exchange for exchange in activity.exchanges if exchange.moves_until > -math.inf]
        if uploads and witnesses and await _is_silent(transport, uploads[-1], witnesses, step):
            uploads[-1].moves_until = -math.inf
            return


async def _is_silent(transport: Transport, upload: Exchange, witnesses: list[tuple[str, str]], step: float) -> bool:
    async def wait_for_response() -> None:
        try:
            await transport.probe(upload.endpoint, upload.address)
        except NoResponseError:
            await asyncio.Event().wait()

    async def compare() -> None:
        await asyncio.sleep(step)
        with contextlib.suppress(NoResponseError):
            latency = await first_success(lambda witness: transport.probe(*witness), witnesses, step)
            # Ask again, because a full link may have dropped the first probe. A new connection needs three round trips.
            await race(wait_for_response(), timeout=max(step, 4 * latency))

    before = upload.moves_until
    try:
        await race(wait_for_response(), compare())
    except TimeLimitError:
        return upload.moves_until == before
    return False
