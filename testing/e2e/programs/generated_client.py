"""Uses the clients that testing/e2e/openapi has generated. The arguments are the URLs of a node and a registry."""

import io
import sys
import unittest
import uuid

import node_client
import registry_client
import requests
from node_client import models
from node_client.api.cluster import members, status
from node_client.api.kv import delete_key, get_history, get_key, list_keys, put_key, txn
from node_client.api.leases import grant_lease
from node_client.api.ring import get_ring_key, put_ring_key
from node_client.types import File
from registry_client.api.default import clusters, nodes, register
from registry_client.models import Registration

NODE_URL, REGISTRY_URL = sys.argv[1:]
NODE = node_client.Client(NODE_URL, raise_on_unexpected_status=True)
REGISTRY = registry_client.Client(REGISTRY_URL, raise_on_unexpected_status=True)
VALUE = bytes(range(256))


def body():
    return File(io.BytesIO(VALUE))


class GeneratedClients(unittest.TestCase):
    def test_log_keyspace(self):
        key = "a/b ä?"
        self.assertTrue(put_key.sync(key, client=NODE, body=body()).created)
        self.assertEqual(get_key.sync(key, client=NODE).payload.read(), VALUE)
        self.assertEqual([item.key for item in list_keys.sync(client=NODE, prefix="a/").items], [key])
        refused = put_key.sync(key, client=NODE, body=body(), if_none_match="*")
        self.assertEqual(refused.error.code, "condition_failed")
        self.assertTrue(delete_key.sync(key, client=NODE).existed)
        self.assertEqual(get_key.sync(key, client=NODE).error.code, "not_found")
        self.assertEqual([event.type_ for event in get_history.sync(key, client=NODE).events], ["delete", "put"])

    def test_ring(self):
        self.assertEqual(put_ring_key.sync("a/b", client=NODE, body=body(), timeout="1m").copies, 1)
        self.assertEqual(get_ring_key.sync("a/b", client=NODE).payload.read(), VALUE)

    def test_transaction_with_a_lease(self):
        lease = grant_lease.sync(client=NODE, body=models.GrantRequest(ttl="1h"))
        put = models.PutOperation(models.Put(key="t", text="1", lease=lease.id))
        wanted = models.Txn(if_=[models.Condition(key="t", exists=False)], then=[put])
        self.assertTrue(txn.sync(client=NODE, body=wanted).results[0].put.created)

    def test_cluster(self):
        self.assertEqual(members.sync(client=NODE).leader, status.sync(client=NODE).id)

    def test_registry(self):
        node = uuid.uuid4()
        registration = Registration(name="n", cluster="c", http="host:1", peer="host:2", cluster_id=uuid.uuid4())
        self.assertEqual(register.sync(node, client=REGISTRY, body=registration).observed_ip, "127.0.0.1")
        self.assertEqual([known.id for known in nodes.sync(client=REGISTRY).nodes], [node])
        self.assertEqual([cluster.name for cluster in clusters.sync(client=REGISTRY).clusters], ["c"])

    def test_watch_with_requests(self):
        # The timeout ends before the next progress event, so more data cannot push the event out of a buffer.
        for chunk_size in (512, None):
            with requests.get(f"{NODE_URL}/watch?prefix=p&progress=1m", stream=True, timeout=30) as watch:
                requests.put(f"{NODE_URL}/kv/p", data="1", timeout=30).raise_for_status()
                self.assertIn(b"event: put", watch.iter_lines(chunk_size))


unittest.main(argv=sys.argv[:1], verbosity=2)
