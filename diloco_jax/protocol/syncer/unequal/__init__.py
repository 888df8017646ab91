"""The rules for islands that differ in their speed and their links."""
