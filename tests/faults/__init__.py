"""Tests with invalid input, unsuitable servers, connection faults and signals."""
