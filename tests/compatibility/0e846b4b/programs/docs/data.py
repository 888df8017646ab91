# %% 1
config.data.mixture = '3 web/, 1 code/*.parquet field=content name=python'
