"""What the client builds from several requests: leases, locks, mirrors and others."""
