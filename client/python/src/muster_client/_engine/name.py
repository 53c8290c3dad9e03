"""Checks the cluster name that the application has given, or else finds the cluster's id before a first request.

    GET /livez --> the node's cluster id and name --> every request carries that id --> other clusters refuse it

A cluster never changes its name, so one check for each id is enough, and a registry's record saves even that. The id
also protects a request that reaches another node than the check did, as it may behind a load balancer.
"""

from dataclasses import replace

from .._core.call import Attempt
from .._core.cluster import Cluster, Sighting
from .._core.messages import NoResponseError, Request, Response, WrongNameError
from ..errors import UnavailableError
from .comparison import Comparison
from .tasks import now
from .transport import Transport

MAX_WAIT = 30.0
"""Keeps a retry that waits for the check within the time for which the cluster deduplicates it."""


async def check_cluster_name(
    cluster: Cluster, transport: Transport, comparison: Comparison, attempt: Attempt
) -> Attempt:
    """Asks the attempt's node for its cluster's name, and returns the attempt with the id of that cluster.

    Raises:
        MusterError: The node has another name, or has not told it. The attempt's request was not sent.
    """
    started = now()
    deadline = started + attempt.timeout

    async def ask(request: Request[str], head_timeout: float) -> Response:
        # Without a cluster id, so that the response of any cluster is a success.
        check = replace(attempt, request=request, head_timeout=head_timeout, timeout=min(deadline - now(), MAX_WAIT))
        try:
            response, _ = await transport.send(check)
            if response.status == 421:
                raise UnavailableError(cluster.describe_foreign_node(response), code="wrong_cluster")
            if response.status == 404 and response.is_from_node:
                raise response.to_protocol_error("it does not tell the name of its cluster", writes=False)
            if not response.is_success:
                raise response.to_error(writes=False)
        except NoResponseError as error:
            error.is_preliminary = True
            raise
        return response

    response = await ask(Request(path="/livez", decode=lambda _: ""), attempt.step_timeout)
    name = response.cluster_name
    if name is None:
        # A node of release 5.0 has its name only in this report, which takes seconds if a member is down.
        report = Request(path="/cluster/health", decode=lambda it: str(it.json()["cluster"]))
        response = await ask(report, MAX_WAIT)
        name = response.decode(report)
    if name != cluster.settings.cluster:
        raise WrongNameError(
            f"{attempt.endpoint} belongs to the cluster {name!r}, not to {cluster.settings.cluster!r}; correct the "
            "address or the cluster's name",
            code="wrong_cluster",
        )
    sighting = Sighting.from_response(response)
    if sighting is None:
        raise UnavailableError(f"{attempt.endpoint} has not joined a cluster yet", code="not_ready")
    await comparison.compare(deadline, response, now() - started)
    cluster.follow_named(sighting)
    if cluster.id != sighting.cluster_id or attempt.request.cluster_id not in (None, cluster.id):
        raise UnavailableError(cluster.describe_foreign_node(response), code="wrong_cluster")
    return replace(attempt, request=replace(attempt.request, cluster_id=cluster.id), timeout=deadline - now())


async def add_cluster_id(cluster: Cluster, transport: Transport, comparison: Comparison, attempt: Attempt) -> Attempt:
    """Returns the attempt with the id of the client's cluster. A client without one chooses now, if the node has one.

    Raises:
        MusterError: The node has not responded, or the endpoints tie. The attempt's request was not sent.
    """
    started = now()
    deadline = started + attempt.timeout
    if cluster.id is None:
        request = Request(path="/livez", decode=lambda _: None)
        timeout = min(attempt.timeout, MAX_WAIT)
        try:
            response, _ = await transport.send(
                replace(attempt, request=request, head_timeout=attempt.step_timeout, timeout=timeout)
            )
        except NoResponseError as error:
            error.is_preliminary = True
            raise
        if sighting := Sighting.from_response(response):
            await comparison.compare(deadline, response, now() - started)
            cluster.follow(sighting)
    return replace(attempt, request=replace(attempt.request, cluster_id=cluster.id), timeout=deadline - now())
