"""Asks all endpoints of a new client for their clusters, so that one list never leads to two clusters.

    GET /livez at each endpoint --> they agree ---------------------------------+--> pin the client
                                +-> they differ --> ask which nodes are fenced -+--> refuse a tie

Invariants:

- While the client has no cluster, each attempt waits until its own node has responded and the others were asked.
- An endpoint keeps its vote until it casts another. So a tie outlasts the failure of one side.
"""

import asyncio
import contextlib
import math
from dataclasses import replace

from .._core.call import Attempt
from .._core.cluster import Cluster, Sighting
from .._core.codec import MALFORMED
from .._core.messages import NO_CLUSTER, Request, Response
from .._core.votes import Vote, describe_tie, find_leaders
from ..errors import InvalidArgumentError, MusterError, UnavailableError
from .tasks import abandon, acquire_permit, now, spawn
from .transport import Transport

MIN_WAIT_FOR_OTHERS = 0.3
"""The least time that the other endpoints get after the first response. It is the default hedge delay."""
MAX_WAIT = 1.0
"""How long a call waits for a first response. After that, its attempts ask, with their own limits."""


class Comparison:
    """The votes of a client's endpoints. Concurrent calls share a round of questions."""

    def __init__(self, cluster: Cluster, transport: Transport) -> None:
        self._cluster = cluster
        self._settings = cluster.settings
        self._transport = transport
        self._endpoints = list(dict.fromkeys(cluster.settings.endpoints))
        self._wanted_name = cluster.settings.cluster if cluster.settings.checks_cluster_name else None
        self._round = asyncio.Semaphore()
        self._last_round_ended = -math.inf

    async def compare(self, deadline: float, first: Response | None = None, latency: float = 0) -> None:
        """Pins a client of several endpoints to the cluster that wins their vote, in half of the time until `deadline`.

        `first` is a response to `/livez` that an attempt has already got, after `latency` seconds.

        Raises:
            InvalidArgumentError: The endpoints tie between unrelated clusters.
        """
        if self._cluster.id or len(self._endpoints) < 2:
            return
        called = now()
        if not await acquire_permit(self._round, deadline - called):
            raise UnavailableError("timed out asking the endpoints for their clusters")
        try:
            fresh: dict[str, Vote] = {}
            if not self._cluster.id and (first or self._last_round_ended <= called):
                fresh = await self._collect_votes(first, latency, (now() + deadline) / 2)
                self._cluster.votes |= fresh
                self._last_round_ended = now()
            if not self._cluster.id:
                self._decide(fresh)
        finally:
            self._round.release()

    def _decide(self, fresh: dict[str, Vote]) -> None:
        cluster = self._cluster
        leaders = find_leaders(cluster.votes.values(), self._wanted_name)
        if len(leaders) > 1:
            raise InvalidArgumentError(describe_tie(cluster.votes, leaders))
        if not leaders:
            return
        votes = [vote for vote in cluster.votes.values() if vote.cluster_id == leaders[0]]
        follow = cluster.follow_named if any(it.name == self._settings.cluster for it in votes) else cluster.follow
        follow(Sighting(leaders[0], tuple(old for vote in votes for old in vote.replaces)))
        # The first request goes to an endpoint that has just spoken for the winner.
        for endpoint in cluster.routes.endpoints:
            if endpoint in self._endpoints and (endpoint not in fresh or fresh[endpoint].cluster_id != leaders[0]):
                cluster.routes.record_failure(endpoint, now())

    async def _collect_votes(self, first: Response | None, latency: float, deadline: float) -> dict[str, Vote]:
        """Returns the votes of the endpoints that respond in time."""
        hedge_after = min(max(self._settings.hedge_after, MIN_WAIT_FOR_OTHERS), MAX_WAIT)
        started = now()
        responses = [first] if first else []
        # On a slow network, the other endpoints need longer too.
        wait_for_others = hedge_after + 2 * latency
        until = started + (wait_for_others if first else MAX_WAIT)
        liveness = Request(path="/livez", decode=lambda _: None)
        others = [endpoint for endpoint in self._endpoints if not first or endpoint != first.endpoint]
        pending = {spawn(self._ask(endpoint, liveness, deadline)) for endpoint in others}
        try:
            while pending and (left := min(until, deadline) - now()) > 0:
                done, pending = await asyncio.wait(pending, timeout=left, return_when=asyncio.FIRST_COMPLETED)
                new = [response for task in done if (response := task.result())]
                if new and not responses:
                    wait_for_others = hedge_after + 2 * (now() - started)
                    until = now() + wait_for_others
                responses += new
        finally:
            for task in pending:
                abandon(task)

        votes = {
            response.endpoint: Vote(sighting.cluster_id, sighting.replaces, response.cluster_name)
            for response in responses
            if (sighting := Sighting.from_response(response))
        }
        known = [*votes.values(), *self._cluster.votes.values()]
        if len({vote.cluster_id for vote in known if vote.counts(self._wanted_name)}) < 2:
            return votes
        completing = [self._complete_vote(*it, wait_for_others, deadline) for it in votes.items()]
        return dict(zip(votes, await asyncio.gather(*completing), strict=True))

    async def _complete_vote(self, endpoint: str, vote: Vote, wait: float, deadline: float) -> Vote:
        """Asks for what `/livez` leaves out, which matters only if the endpoints disagree."""
        # A fenced node names its successor only when it refuses a request.
        for_no_cluster = Request(path="/livez", decode=lambda _: None, cluster_id=NO_CLUSTER)
        refusal = await self._ask(endpoint, for_no_cluster, min(now() + wait, deadline))
        if refusal and b"muster-successor" in refusal.headers and (successor := Sighting.from_response(refusal)):
            vote = vote.for_successor(successor.cluster_id, successor.replaces)
        # A node of release 5.0 has its name only in this report.
        if vote.name is None and self._wanted_name is not None:
            report = await self._ask(endpoint, Request(path="/cluster/health", decode=lambda _: None), deadline)
            with contextlib.suppress(MusterError, *MALFORMED):
                vote = replace(vote, name=report.json()["cluster"]) if report else vote
        return vote

    async def _ask(self, endpoint: str, request: Request[None], deadline: float) -> Response | None:
        left = deadline - now()
        try:
            response, _ = await self._transport.send(Attempt(endpoint, request, left, left, left, left))
        except MusterError:
            return None
        return response
