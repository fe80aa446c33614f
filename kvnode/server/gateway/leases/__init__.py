"""Keep-alives, and queries of leases."""
