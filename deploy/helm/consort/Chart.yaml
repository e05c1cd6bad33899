apiVersion: v2
name: consort
description: A replicated key-value database that speaks the Redis protocol
type: application
version: 0.6.0
appVersion: "0.6.0"
keywords: [database, redis, raft]
