"""The last stage: makes keys of rows and of trees, and sorts them."""
