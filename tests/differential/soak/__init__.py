"""A long run with short lifetimes: nothing may fail, and nothing may grow."""
