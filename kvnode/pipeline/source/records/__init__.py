"""The last stage: makes keys of rows and of trees, and sorts them.

Read `settings` for trees, and `rows` for rows. `collisions` finds a key that is given twice.
"""
