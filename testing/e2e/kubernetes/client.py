"""A client of both keyspaces that uses the Service, keeps its connections open, and never retries.

client.py write FILE             writes until SIGTERM, and appends the time and the path of each acknowledged write
client.py check FILE             fails unless all of those writes are there
client.py check FILE SECONDS     checks only /kv, and tolerates the loss of the last seconds

It uses TLS if the current directory has a profile named `root`.
"""

import http.client
import os
import signal
import ssl
import sys
import threading
import time
import uuid


def connect():
    if not os.path.isdir("root"):
        return http.client.HTTPConnection("muster.muster.svc", 8050, timeout=10)
    context = ssl.create_default_context(cafile="root/ca.pem")
    context.load_cert_chain("root/cert.pem", "root/key.pem")
    return http.client.HTTPSConnection("muster.muster.svc", 8050, timeout=10, context=context)


def request(connection, method, path, body=None):
    connection.request(method, path, body)
    response = connection.getresponse()
    return response.status, response.read().decode()


def write_until(stop, keyspace, log, outcomes):
    connection = connect()
    while not stop.wait(0.1):
        path = f"/{keyspace}/trial/{uuid.uuid4()}"
        try:
            status, text = request(connection, "PUT", path, path)
        except (OSError, http.client.HTTPException) as error:
            status, text = 599, repr(error)
        outcomes.append(None if status < 300 else f"/{keyspace}: {text[:200]}")
        if status < 300:
            log.write(f"{time.time()} {path}\n".encode())
        else:
            connection.close()


def write(file):
    stop, outcomes = threading.Event(), []
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    with open(file, "ab", buffering=0) as log:
        threads = [threading.Thread(target=write_until, args=(stop, it, log, outcomes)) for it in ["kv", "d"] * 2]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    failures = list(filter(None, outcomes))
    print(f"{len(failures)} of {len(outcomes)} requests failed", *failures[:2], sep="\n  ")


def check(file, seconds=None):
    with open(file) as log:
        writes = [(float(at), path) for at, path in map(str.split, log) if not seconds or path.startswith("/kv")]
    connection, lost = connect(), []
    for at, path in writes:
        response = request(connection, "GET", path + ("?consistency=linearizable" if path.startswith("/kv") else ""))
        if response != (200, path):
            assert seconds and max(writes)[0] - at < float(seconds), (path, response)
            lost.append(path)
    assert len(writes) > len(lost), "no write has survived"
    print(f"{len(lost)} of {len(writes)} acknowledged writes were lost")


{"write": write, "check": check}[sys.argv[1]](*sys.argv[2:])
