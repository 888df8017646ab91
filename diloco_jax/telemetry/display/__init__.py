"""Terminal output and the HTML report."""
