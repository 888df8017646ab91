# %% 1
def get_arms():
  return {
    'plain': {},
    'int4': {'sync.upload': 'int4', 'sync.download': 'int4'},
  }
