"""What a run writes down about itself, and what people read of it."""
