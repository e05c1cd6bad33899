apiVersion: v2
name: consort
description: A replicated key-value database that speaks the Redis protocol
type: application
version: 0.1.0
appVersion: "0.1.0"
keywords: [database, redis, raft]
