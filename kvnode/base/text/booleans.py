"""How a flag, a variable or a configuration file may spell true and false."""

BOOLEANS = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}
"""Go's spellings, in lower case. Callers accept them in any case."""
