"""Local files and URLs: locations, durable writes and locks."""
