"""The scenarios. Each is a function that gets a namespace of its own."""
