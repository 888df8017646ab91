"""What a run needs when its machines share neither a disk nor an owner."""
