"""Islands that span several processes or hosts."""
