"""The RPCs that Python serves, one module for each service. `api/routes` registers them."""
