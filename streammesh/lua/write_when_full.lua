#!lua flags=allow-oom
-- Runs a plain command that a full server has refused. That is safe, because only scripts create work.
-- KEYS 1 the key of the command
-- ARGV 1.. the command and its arguments
-- Returns the command's reply
-- Called by store.store.Store._write_when_full
return try(unpack(ARGV))
