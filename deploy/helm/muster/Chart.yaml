apiVersion: v2
name: muster
description: A replicated key/value store with etcd's API, and no member list to maintain
type: application
version: 6.0.0
appVersion: 6.0.0
kubeVersion: ">=1.30.0-0"
keywords: [key-value, etcd, raft]
