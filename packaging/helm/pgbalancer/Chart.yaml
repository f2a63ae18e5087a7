apiVersion: v2
name: pgbalancer
description: Load balancer and connection pooler for PostgreSQL
type: application
version: 1.5.0
appVersion: 1.5.0
