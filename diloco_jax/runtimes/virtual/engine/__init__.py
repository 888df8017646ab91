"""Simulated time, hosts, links and disks."""
