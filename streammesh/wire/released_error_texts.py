"""The texts that reworded errors had in release 0.3, by the ID that `rewording.error_message` is called with.

This table is stored data: journals hold digests of these texts. Never edit or remove an entry.
"""

RELEASED_TEXTS = {
    # wire/option_checks.py
    "to-option": (
        "{error}; to= is an option, which says which agent: put fields of the payload that are called like an option "
        'into a dict, as in call("send", {{"to": …}})'
    ),
    "seconds-type": (
        "{what}={value} is not usable: expected seconds, such as 300 or 0.5, or a timedelta(minutes=5); got {kind}"
    ),
    "seconds-range": "{what}={value} is not usable: expected {least} to {most} seconds",
    "number-range": "{what}={value} is not usable: expected a number from {least} to {most}",
    "integer-type": "{what}={value} is not usable: expected a whole number, such as {example}; got {kind}",
    "integer-range": "{what}={value} is not usable: expected a whole number, {bounds}",
    "bool-type": "{what}={value} is not usable: expected True or False; got {kind}",
    "list-type": "{what}={value} is not usable: expected a list, such as [{value}]; got {kind}",
    "choice": "{what}={value} is not known; expected one of {choices}",
    "headers-type": "headers={value} are not usable: expected a dict of texts, such as {{'user': 'ada'}}; got {kind}",
    "header-reserved": "header {name} has a name that entries use themselves ({reserved}); choose another one",
    "header-value": (
        "header {name} cannot be {value}: expected a text that UTF-8 can carry; write str(value), or leave it out"
    ),
    "headers-size": "too many headers: 64 of together 65536 characters are allowed",
    # wire/names.py
    "name-with-options": "{what} {name}: it takes no options here; give the function itself",
    "name": (
        "{what} {name} is not usable: expected 1 to 64 characters of a-z 0-9 . _ - beginning with a letter or digit"
    ),
    "id-hint": "; ~ and / are only in ids that the mesh has made: derive yours by re.sub('[~/]', '.', id)",
    "id": "{what} {id} is not usable: expected 1 to 128 characters of A-Z a-z 0-9 _ . : -{hint}",
    "known-id": "{what} {id} is not usable: expected 1 to 128 characters of A-Z a-z 0-9 _ . : - ~ /",
    # wire/text_checks.py
    "string-type": "{what} {value} is not usable: expected a text, got {kind}",
    "string-encoding": (
        "{what} {value!r} is not usable: UTF-8 cannot carry it (a file name of os.fsdecode, or half an emoji?); use "
        "value.encode('utf-8', 'replace').decode()"
    ),
    "string-length": "{what} {value!r}… has {length} characters; {limit} are allowed",
    # wire/task_options.py
    "unique-and-debounce": "unique= and debounce= are both given; give one: a debounced task is one at a time, too",
    "unique-type": (
        "unique={value} is not usable: expected a key, such as 'q3', or Unique(…); put a field of the payload that "
        "is called so into a dict"
    ),
    "collect-payload": (
        "collect=True joins the lists of many calls: give the payload one field, a list, such as docs=[…]; got "
        "{payload}"
    ),
    # wire/limit_options.py
    "key": (
        "key={value} is not usable: expected 1 to 128 printable ASCII characters without spaces and braces, such as "
        "a customer's id; put a field of the payload that is called like an option into a dict"
    ),
    # serialization/codec.py
    "json-nesting": "the {what} is not JSON: it is nested too deep, or holds itself",
    "too-large": "the {what} has {size} bytes, {limit} are allowed; store it elsewhere and pass a reference",
    "json-fold": (
        "it has fold=1 and no offset, so its text would mean the hour before; give it a time zone, as in .astimezone()"
    ),
    "json-time-zone": "its zone has an offset only on a given day, so its text would lose it; use a datetime",
    "json-decimal": "{value} has no JSON; use null or a string",
    "json-binary-field": "{reason}",
    "json-bytes": "use text, such as base64.b64encode(…).decode()",
    "json-type": "use str, int, float, bool, None, list, dict, or a dataclass of such",
    "json-constructor": (
        "its {code} changes {name!r} once more where {kind} is built again; compute that in a property, or in a "
        "field with init=False"
    ),
    "json-encoding": "UTF-8 cannot carry it; use value.encode('utf-8', 'replace').decode()",
    "json-key": "its key {key!r:.80} is no text; use strings as keys",
    "json-duplicate-key": "two of its keys are {name!r} in JSON",
    "json-nan": "the {what} holds NaN or an infinity, which JSON has not{at}; use null or a string",
    "payload-and-fields": (
        "a payload and the field {field!r} are both given; put the field into the payload, or give fields alone"
    ),
    # serialization/scalar_builders.py
    "scalar-format": "the string is no {kind}",
    # serialization/value_builders.py
    "unsupported-type": "nothing in JSON stands for {annotation}",
    "unsupported-key-type": "no key of a JSON object stands for {annotation}",
    "fields-missing": "misses {missing}",
    "fields-unknown": "has the unknown {unknown}",
    # declarations/declaration_checks.py
    "handler-class": "{where}: {name} is a class; declare a def that makes what it needs of it",
    "handler-generator": (
        "{where}: {name} has a yield, and would give back a generator; return one value, such as a list"
    ),
    "handler-unbound": (
        "{where}: {name} is a method without its object, so nothing would be its self; declare the method of an "
        "object (agent.capability(…)(shop.{method})), or a def outside of the class"
    ),
    "step-called": (
        "{method} takes a function, and its arguments after it; you called it: write {method}({name}, …), not "
        "{method}({name}(…))"
    ),
    "step-not-callable": (
        "{method} takes a function, and its arguments after it, as in {method}(charge, 5); it got a {kind} (was the "
        "function called?)"
    ),
    # declarations/declared.py
    "auction-option": (
        "{name}= is an option of an auction, and {capability} has a parameter of that name; "
        "give the payload as a dict, as in auction(…, {{{name!r}: …}})"
    ),
    "too-many-arguments": "{name} takes {usage}; {count} positional values are given",
    "option-as-argument": (
        "{name} has no parameter {option}; give the option apart: {function}.with_options({option}=…)"
    ),
    "result-type": (
        "the result of {name} is not what its function says that it returns: {error}; its record has it as it is"
    ),
    "unknown-option": (
        "with_options has no {option!r}; it takes id, delay, at, deadline, priority, to, headers, key, cost, unique, "
        "debounce, timeout, strategy, affinity, on_conflict, signals, close, emit_to, durability, retention; fields of "
        "the payload are given in the call"
    ),
    "callee-method": "the method {method} is called by a name: that under which it was declared as a {kind}",
    "callee-undeclared": (
        "{callee!r:.80} is neither the name of a {kind} nor a function that was declared as one; declare it with "
        "@agent.{kind}(…), or give the name"
    ),
    "callee-ambiguous": "the function was declared as {names}; give the name that is meant",
    # declarations/signature.py
    "parameter-positional": (
        "{where}: the parameter {name!r} is positional; a payload is an object, so every parameter needs a name"
    ),
    "invalid-fields": "the {what} does not fit: {error}",
    "invalid-field": "the field {name!r} of the {what} does not fit: {error}",
    "parameter-type": (
        "{where}: the parameter {name!r} is annotated {annotation}, which cannot be built: {error}. Annotate it with "
        "what JSON has, a dataclass, a pydantic model or a type of the standard library that is listed in "
        "docs/tasks/serialization.md, or with Any"
    ),
    "asked-type": "{what} cannot be built: {error}",
    # runs/run.py
    "map-size": (
        "run.map over {count} items is too long for one journal, which holds {limit} steps; share them out among "
        "children (run.child) of some 1,000 items each, or do some of them and go on with the others by "
        "run.continue_as_new(…)"
    ),
    "auction-score": (
        "score= is a function: in a workflow give weights, such as {{'eta': 1}}; any agent must be able to decide"
    ),
    "step-annotation": (
        "the step {name!r} cannot give back what its annotation says, in a replay its result comes from JSON: "
        "{error}. Annotate what it returns with something that JSON can stand for, or with Any"
    ),
    "step-result": "what the step {name!r} returned is not what its annotation says: {error}",
    "sleep-until": (
        "{when!r} is not usable: expected a datetime with a time zone, such as datetime.now(UTC) or .astimezone() of "
        "another one"
    ),
    "emit-to-shared": "emit_to= is for a task of this run alone; with unique= or debounce= others share it",
    "unique-shard": (
        "the unique key {key!r} is in another shard of this mesh than this run, whose tasks live with it; wait for "
        "the task in a step: run.step(f), where f calls mesh.call(…, unique=…)"
    ),
    # runs/ask.py
    "question": "question {question!r:.80} is not usable: expected a text, such as 'Refund 480 EUR?'",
    "question-options": "options={listed!r:.80} are not usable: expected different texts, one at least",
    # runs/user_redis_writes.py
    "redis-write": "{write!r} is no write; expected a tuple such as ('SET', run.key('stock'), 5)",
    "redis-command": "run.redis cannot do {name}; it can do {commands}",
    "redis-key": "the key {key!r} is not one that lives with the run; use run.key('…'), which begins with {prefix}",
    "redis-arguments": "{name} has {count} words, {limit} are allowed; use several",
    "redis-size": "the writes have {size} bytes, {limit} are allowed; store large values in a step",
    "redis-value": "{value!r} is neither text nor a number; encode it, for example as JSON",
    "redis-nan": "NaN is no number that run.redis can write; use text, or delete the key",
    "redis-encoding": "{text!r} cannot be sent: UTF-8 cannot carry it; encode it, for example as JSON",
    # runs/saga.py
    "saga-payloads": "saga.undo({step!r}, …) takes one payload, or fields; it got {count} payloads",
    "saga-finished": (
        "this saga has ended well, and undoes nothing any more: a task goes on after its block; await it inside"
    ),
    "saga-not-callable": (
        "saga.undo(…) takes the name of a capability, or a function and its arguments, and calls it later; it got a "
        '{kind}. Write saga.undo("refund", payment=p), or saga.undo(give_back, 5)'
    ),
    # runs/updates.py
    "update-injected": (
        "{where}: {name!r} is injected, and a workflow cannot have it: it would be another one in a replay; take it "
        "in the steps"
    ),
    # voting/motion.py
    "vote-quorum": "quorum={quorum} is not usable: there are {voters} voters; expected 1 to {voters}",
    "vote-question": "question={question!r:.80} is not usable: expected a text",
    "vote-options": "options={options!r:.120} are not usable: expected a list of 2 to {limit} texts",
    "vote-duplicate": "the option {option!r:.80} is there twice; each ballot could mean either",
    "vote-threshold-method": "threshold= is for method='supermajority'; {method} has its own",
    "vote-threshold": "threshold={threshold} is not usable: expected more than 0.5, and at most 1",
    "vote-tie": "tie={tie!r} is not known; expected one of {rules}",
    "vote-barred-type": "barred={barred!r:.80} is not usable: expected {{agent id: [options that it may not choose]}}",
    "vote-barred-options": (
        "barred={{{agent!r}: {options!r:.80}}} is not usable: expected a list of options of this vote"
    ),
    # voting/scatter_gather.py
    "collect-counts": "at_least={at_least} and expected={expected} do not fit: expected 0 <= at_least <= expected",
    "collect-agents": "at_least={at_least} answers are needed, and {agents} agents are there to ask",
    # auctions/bid.py
    "score-type": (
        "score={score!r:.80} is not usable: expected weights, such as {{'eta': 2, 'cost': 1}}, or a function of the "
        "bids that gives a number for each"
    ),
    "score-term": "score={{{term!r}: {weight!r}}} is not usable: expected weights from 0 for {terms}",
    # client/services.py
    "client-in-workflow": (
        "a workflow cannot use a client of its own: it would do so again in each replay; use run.call(…) and the "
        "other verbs of run, or do it in run.step(…)"
    ),
    # serialization/codec.py
    "json-multi-dict": "it has several values for a key; pass dict(value.lists()), or the values that are meant",
    "json-time-subclass": "no {kind} of Python's stands for {text:.40}; round it to microseconds, or use null",
    "not-json": "the {what} is not JSON: {place} is of type {kind}: {reason}",
    # serialization/pydantic_models.py
    "model-key": "a dict in it has a key that JSON would lose, or two that are one there; use strings as keys",
    "secret": (
        "it would arrive as asterisks; pass a reference to the secret, or .get_secret_value() if it may stand in the "
        "server"
    ),
    "model-unreadable": (
        "it could not be read again ({error}); mend the model, or pass .model_dump(mode='json') if what pydantic "
        "shows of it is enough"
    ),
    "other-class": (
        "a {kind} would arrive as {other}; annotate it with {kind} alone, or give each class of a union a field that "
        "no other has, such as kind: Literal[…]"
    ),
    "annotated-serializer": (
        "a {kind} would arrive changed: the serializer of an Annotated is used in a pydantic model alone; put the "
        "field into one"
    ),
    "scalar-constructor": (
        "a {kind} would arrive changed: its constructor runs again there, with its JSON alone; convert in a "
        "classmethod, and use a dataclass for more than one value"
    ),
    "other-scalar": (
        "a {kind} would arrive as {other}; annotate it with {kind} alone, or give the types of the union values that "
        "differ in JSON"
    ),
    "model-subclass": (
        "{place} would arrive as {other}; annotate its field with {kind}, or pass .model_dump(mode='json') if what "
        "pydantic shows of it is enough"
    ),
    "model-excluded": (
        "{field} has exclude=True and would be lost; take that away, or pass .model_dump(mode='json') if what "
        "pydantic shows of it is enough"
    ),
    "model-extra": (
        "{place} would have other fields; mend the model, or pass .model_dump(mode='json') if what pydantic shows of "
        "it is enough"
    ),
    "model-secret": (
        "{place} would arrive as asterisks; pass a reference to the secret, or, if it may stand in the server, give "
        "the field a @field_serializer that returns .get_secret_value()"
    ),
    "model-changed": (
        "{place} would arrive changed; mend how the model writes it, or pass .model_dump(mode='json') if what "
        "pydantic shows of it is enough"
    ),
    "model-time-zone": "the zone of {place} has an offset only on a given day, and would be lost; use a datetime",
    "model-decimal": "{place} is {value}, which has no JSON; use null or a string",
    # serialization/pydantic_builder.py
    "bare-model": "BaseModel does not say which model it is; name your own subclass",
    "nested-table": (
        "pydantic would leave the fields of the table {table} in {annotation} unchecked JSON; use a model without "
        "table=True there"
    ),
    "nan-string": "a text in it stands for NaN or an infinity, which no float may be; use null",
    # serialization/scalar_builders.py
    "json-kind": "expected {what}, got {kind}",
    "decimal-digits": "a number with more than 15 digits may have been rounded on its way; give a Decimal as a string",
    # serialization/value_builders.py
    "tuple-length": "expected an array of {length}, got {kind}",
    "union": "it is no {negated}",
    "object-fields": "the object for {kind} {problem}; it takes {usage}",
    # declarations/signature.py
    "call-fields": "the {what} {problem}; {who} takes {usage}",
    "field-as-default": (
        "{where}: the default of {name!r} describes a field, and the function would get that description; write "
        "{name}: Annotated[…, Field(…)] = its default"
    ),
    # wire/error_text.py
    "unprintable": "its text cannot be told",
    # runs/engine/cpython/refused_calls.py
    "run-outside": (
        "a run is used outside of its workflow's own code (in a step's function, a thread or a finalizer), where it "
        "would not happen again in a replay: do it in the workflow, give the step what it needs as arguments, and use "
        "what the step returns"
    ),
    "forbidden-operation": (
        "a workflow cannot {what}: it would not happen again in the same way after a crash; do it in run.step(…) or a "
        "capability"
    ),
    # runtime/argument_copies.py
    "step-asyncio-object": (
        "a step uses an asyncio object of the workflow ({kind}), and a replay, which does not run the step, would not "
        "see what it does with it: let the step return a value, and go on from that in the workflow"
    ),
    "step-iterator": (
        "a step uses up an iterator of the workflow ({kind}), and a replay, which does not run the step, would begin "
        "it anew: give the step a list, or let it make the iterator"
    ),
    # runs/engine/execution.py
    "question-timeout": "nobody has answered in time",
    # runs/engine/recorded_errors.py
    "result-encoding": "its result holds bytes that are no UTF-8",
    # runtime/guarded_call.py
    "self-cancelled": "nobody asked for it: the code cancelled itself",
    # store/fork_and_loop_guard.py
    "mesh-copied": (
        "a Mesh, or what holds one, cannot be copied or pickled: its connections belong to it and to this process; "
        "pass on its URL and the ids of tasks and runs, and call Mesh.connect(…) there"
    ),
    # sync/portal.py
    "sync-on-loop": (
        "a call of streammesh.sync waits, and would stop the agent's own loop; in an async handler, a step or a "
        "workflow use the async client (`await ctx.mesh.enqueue(…)`, or run.call), or write the handler as a plain "
        "def, which has a thread"
    ),
    # runs/engine/outbox.py
    "status-size": "the status has {size} bytes, {limit} are allowed; store it elsewhere and pass a reference",
    # runs/engine/cpython/event_loop.py
    "timer-length": "a timer of {delay!r} s is too long for a run: {limit:.0f} s are allowed",
    "eager-start": "in a workflow, tasks begin in their turn: eager_start=True is not possible",
    "as-completed": "in a workflow, asyncio.as_completed takes a list of coroutines, or tasks: their order counts",
    # runs/engine/cpython/stdlib_patches.py
    "wait-order": (
        "in a workflow, asyncio.wait cannot take a {kind} that was made by hand together with others: their order "
        "would be another one in a replay; use asyncio.create_task(…), or get_running_loop().create_future()"
    ),
    # runs/engine/lifecycle.py
    "continue-elsewhere": "only the workflow itself can continue as new: let it wait for what this sets",
    # runs/ask.py
    "question-schema": "a question takes options=, or schema=, not both",
    # runs/saga.py
    "compensation-failed": "what was done could not be undone as a whole",
    # runs/brainstorming.py
    "solve-ideas": "solving {run}: all who were asked answered, and none had an idea",
    "solve-vote": "solving {run}: the vote {vote} came to {outcome} ({reason})",
    # voting/scatter_gather.py
    "collect-failure": "collection {id}: {reason} ({missing})",
    "collect-answers": "{count} of at least {at_least} answers came",
    # runs/user_redis_writes.py
    "redis-delete": "run.redis deletes one key with each DEL",
    # declarations/declaration_checks.py
    "option-or-parameter": (
        "{name}= is an option of {method}, and {function} has a parameter of that name; for the function write "
        "{method}(functools.partial({function}, {name}=…), …)"
    ),
    # declarations/signature.py
    "no-signature": "{where}: its parameters cannot be read; declare a def that calls it",
    # serialization/codec.py
    "json-nanoseconds": "it is finer than a microsecond; round it, as by value.round('us')",
    "json-awaitable": "it was not awaited",
    # serialization/scalar_builders.py
    "enum-key": "expected one of {members} as key for {kind}, got a string",
}

_JSON_KINDS = {
    "an integer": "a whole number",
    "a key that contains an integer, such as '7'": "a whole number as key",
    "a finite decimal number, such as '9.99'": "a number, as a string, for Decimal",
    "a number of seconds for a timedelta": "seconds for timedelta",
}

#: The phrases that callers fill into a text and that were reworded too: ID -> current phrase -> released phrase.
RELEASED_PHRASES = {
    "forbidden-operation": {
        "resolve host names": "ask the network",
        "handle operating system signals": "handle signals of the process",
        "run, stop or close its event loop": "run, stop or close its loop",
        "reconfigure its event loop": "change how its loop works",
        "change the working directory": "change the folder of the process, in which others work",
    },
    "json-kind": _JSON_KINDS,
    "tuple-length": _JSON_KINDS,
}
