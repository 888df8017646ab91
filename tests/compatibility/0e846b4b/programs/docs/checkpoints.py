# %% 1
import orbax.checkpoint as ocp

params = ocp.StandardCheckpointer().restore('/absolute/path/to/run/model')
