"""Named by a payload in a test, which checks that nothing imports it."""
