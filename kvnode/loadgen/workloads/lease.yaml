# Renews leases, and grants and revokes others.
keys:
  sessions: {leases: 100}
operations:
  keep-alive: {kind: keep-alive, weight: 9}
  grant: {kind: grant, weight: 1}
