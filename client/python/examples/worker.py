"""A worker that registers itself, knows its peers, and takes turns with them: `python worker.py NAME [ROUNDS]`."""

import sys
import time

from muster_client import Client, Operation


def work(client: Client, name: str, rounds: int) -> None:
    with client.register(f"workers/{name}", "ready"), client.cache("workers/") as workers:
        workers.ready()
        for _ in range(rounds):
            with client.new_lock("counter") as lock:
                counter = client.get("counter")
                count = int(counter.value) + 1 if counter else 1
                # The condition rejects the write if this process was paused for so long that it lost the lock.
                result = client.txn(when=[lock.fencing_condition], then=[Operation.put("counter", str(count))])
            if result.succeeded:
                print(f"{name} counted to {count}; the workers are {', '.join(workers.snapshot())}", flush=True)
            time.sleep(0.1)


if __name__ == "__main__":
    with Client() as client:  # Connects to MUSTER_ENDPOINT, or to 127.0.0.1:8050.
        work(client, name=sys.argv[1], rounds=int(sys.argv[2]) if len(sys.argv) > 2 else 100)
