"""Runs the commands of `lock` and `watch`, so that signals affect them as if they ran alone.

Read `signal_relay` first, which defines the witnesses, and then `lock_guard` or `event_commands`.
"""
