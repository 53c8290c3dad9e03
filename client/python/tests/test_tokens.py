"""Watches and waits for locks, when their token expires."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import TIMEOUT, Servers, hold, run_muster, wait_until

from muster_client import AuthenticationError, Client


@pytest.mark.slow
def test_only_a_client_with_a_new_token_continues(servers: Servers) -> None:
    node = servers.start_node()
    run_muster("-e", node.address, "user", "add", "root", stdin="secret\n")
    login = ("-e", node.address, "-u", "root:secret", "user", "login")
    with Client(node.address, user="root", password="secret", timeout=TIMEOUT) as root, ThreadPoolExecutor() as pool:
        held = hold(root, "job")
        lasting, brief = run_muster(*login), run_muster(*login, "--ttl", "3s")
        with Client(node.address, token=brief) as renewed, Client(node.address, token=brief) as expired:
            resumed, ended = renewed.watch_prefix("k"), expired.watch_prefix("k")
            with resumed as events, ended as old_events:
                waiting = pool.submit(hold, renewed, "job")
                queue = wait_until(lambda: found if len(found := list(root.list("_locks/"))) == 2 else None)
                refused = pool.submit(hold, expired, "job")
                renewed.set_token(lasting)
                root.put("k1", "a")

                assert next(old_events).key == "k1"
                with pytest.raises(AuthenticationError, match="expired"):
                    next(old_events)
                assert isinstance(refused.exception(TIMEOUT), AuthenticationError)
                root.put("k2", "a")
                assert [next(events).key, next(events).key] == ["k1", "k2"]
                held.release()
                assert waiting.result(TIMEOUT).token == max(entry.create_revision for entry in queue)
