apiVersion: v2
name: cronoq
description: A durable task queue server, one leader and its standbys for each shard
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.27.0-0"
keywords: [task queue, scheduler, grpc]
