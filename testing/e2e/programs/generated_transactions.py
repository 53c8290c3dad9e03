"""Runs transactions with the client that OpenAPI Generator has made. The argument is the URL of a node."""

import sys

import openapi_client as api

kv = api.KvApi(api.ApiClient(api.Configuration(sys.argv[1])))
key = api.Key("generated/a")
operations = [
    api.Operation(api.PutOperation(put=api.Put(key=key, text="1"))),
    api.Operation(api.ListOperation(list=api.ListArguments(prefix=api.Key("generated/")))),
    api.Operation.from_dict({"get": {"key": "generated/a"}}),
    api.Operation.from_dict({"get": {"key": "absent"}}),
    api.Operation.from_dict({"delete": {"key": "absent"}}),
    api.Operation.from_dict({"delete_prefix": {"prefix": "absent/"}}),
]
txn = api.Txn(var_if=[api.Condition(key=key, exists=False)], then=operations, var_else=[operations[2]])

put, listed, found, absent, delete, delete_prefix = kv.txn(txn).results
assert put.put.created
assert [item.key.to_dict() for item in listed.list.items] == [found.get.key.to_dict()] == ["generated/a"]
assert absent.get is None
assert (delete.delete.existed, delete_prefix.delete_prefix.deleted) == (False, 0)

repeated = kv.txn(txn)
assert (repeated.succeeded, repeated.results) == (False, [found])
