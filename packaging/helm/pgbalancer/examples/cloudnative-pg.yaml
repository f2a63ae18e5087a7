# Values for the CloudNativePG cluster "shop" in the same namespace. doc/container.md has the lines for its Cluster.

# The operator moves these Services in a failover.
servers:
  - host: shop-rw
  - host: shop-ro
    weight: 2  # number of standbys

# The operator creates and renews these Secrets.
serverCA:
  secret: shop-ca
tlsSecret: shop-server

# The passwordSecret of the managed role.
loginSecret: pgbalancer-login

# The servers check the passwords, so the role needs no access to hashes. Clients use the Secret shop-app.
poolHba: |
  hostssl all all all password
parameters:
  auth_query: ""
  failover_wait_timeout: 60
  # Otherwise shop-rw can stay detached after a failover, as a former primary.
  backend_flag0: ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER
