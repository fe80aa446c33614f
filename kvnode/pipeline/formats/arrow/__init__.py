"""Reads typed tables with pyarrow. Its import takes long, so import this package only for them.

Start with `record_batches`.

json_columns     the JSON of each of Arrow's types
columns_to_rows  joins the JSON of the columns
sizes            cuts record batches by their bytes
record_batches   the rows of a stream of record batches
data_frames      the rows of a program's table, without what its library would export wrongly
pandas_frames    converts a frame of pandas to Arrow
parquet_types    the annotations of Parquet that are accepted
parquet          the rows of a Parquet file
"""

from kvnode.base.extras import need

need("arrow", "pyarrow", "reading a data frame or a Parquet file")
