"""The version and the location of this package, for the modules below its root."""

import pathlib

__version__ = '0.12.0'
SOURCE = pathlib.Path(__file__).parents[1]  # The folder that has the package.
