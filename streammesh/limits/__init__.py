"""Gates: how many tasks run at once, how often one starts, and whose turn it is: `limit` `limits`."""
