"""The native port below our protocol: ZMTP frames and commands, with and without CURVE."""
