#!lua flags=allow-oom
-- Answers or declines a run's question, and wakes the run. The first answer wins.
-- Uses journal, questions
-- KEYS 1 prefix of the shard
-- ARGV 1 run ID  2 question path  3 answer (JSON), or '' to decline  4 who answers  5 channel  6 note, or ''
--      7 unique call token, which makes a retry after a lost reply idempotent
-- Returns 'ok' | 'answered <who>' (already answered) | 'expired' | 'not_an_option' | 'closed <state>' (the run has
--      ended) | 'not_open' | 'missing'
-- A stuck or paused run keeps its state and receives the answer when it resumes.
-- Called by runs.inbox.Inbox.answer
local now = clock()
local id, path, answer, by = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local key = TAG .. 'run:' .. id
local run = redis.call('HMGET', key, 'state', 'open ' .. path, 'answered', 'withheld ' .. path)
local state = run[1]
if not state then return 'missing' end
-- The run's most recent answer: path, call token, author.
local last_path, last_token, last_by = string.match(run[3] or '', '^(%S+) (%S+) (.*)$')
if last_path == path then return last_token == ARGV[7] and 'ok' or 'answered ' .. last_by end
if state == 'succeeded' or state == 'failed' or state == 'cancelled' then return 'closed ' .. state end
local due, body = string.match(run[2] or '', '^ask (%d+) %d+ (.*)$')
local since = due and finite(soft('ZSCORE', TAG .. 'asks', id .. ' ' .. path))
if not due or run[4] and not since then return 'not_open' end
-- due_fire notifies the run of the expiry.
if due ~= '0' and tonumber(due) <= now then return 'expired' end
local type_error = check_types('journal:' .. id, 'list')
if type_error then return type_error end
local options = cjson.decode(body).options
if options and answer ~= '' then
  local given, known = cjson.decode('[' .. answer .. ']')[1], false
  for _, option in ipairs(options) do known = known or option == given end
  if not known then return 'not_an_option' end
end
redis.call('HSET', key, 'answered', path .. ' ' .. ARGV[7] .. ' ' .. by)
local kind, value = 'done', ',"result":' .. answer
if answer == '' then kind, value = 'failed', ',"state":"declined","error":"the question was declined"' end
if since then value = value .. ',"asked":"' .. iso(since) .. '"' end
tell_run(id, path, '{"what":"' .. kind .. '","of":' .. cjson.encode(path) .. value .. ',"by":' ..
  cjson.encode(by) .. ',"via":' .. cjson.encode(ARGV[5]) .. (ARGV[6] ~= '' and ',"note":' .. cjson.encode(ARGV[6]) or
  '') .. ',"at":"' .. iso(now) .. '"}', now)
close_question(id, path, answer == '' and 'declined' or 'answered', by, now)
return 'ok'
