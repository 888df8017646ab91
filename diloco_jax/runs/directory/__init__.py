"""Prepares, resumes and reads run directories."""
