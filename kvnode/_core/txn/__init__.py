"""Executes writes, transactions and publications on the keys, and bounds their work.

All other writes wait while the applier executes a request. So each request has a *budget*: the most
work that it may cost. A request that exceeds it is refused before its first write. A *range pass*
is one compare, read or delete of a range. A request's first three range passes over each key are
normally not charged to its budget.

mvcc/__init__.py defines record and its related terms. The glossary has publish and guard.

Read writer.pyx first, for single operations. Then read txn_executor.pyx and work_budget.pyx.
"""
