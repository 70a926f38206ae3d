"""What knows nothing of timelines: general tools (`support/`), and the types of what nodes report (`status/`)."""
