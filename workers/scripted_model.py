"""A stand-in for an LLM, so that `panel` runs without an API key. It matches keywords and understands nothing.

Like an LLM, it sees only its messages and reaches the documents through tool calls. Each panelist searches, reads a
different search result and quotes the sentence with the most keywords. It votes by the same measure. The panelist's
style decides between equally good sentences.
"""

import json
from collections.abc import Callable
from typing import cast

from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from workers.text.sentences import fitness, sentences
from workers.text.terms import terms

NO_ANSWER = "I found no answer."
PREFERENCES: dict[str, Callable[[str], int]] = {
    "concise": lambda text: -len(text),
    "thorough": len,
    "precise": lambda text: sum(map(str.isdigit, text)),
}


async def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    parts = [part for message in messages for part in message.parts]
    prompt = next(str(part.content) for part in parts if isinstance(part, UserPromptPart))
    results = {part.tool_name: part.content for part in parts if isinstance(part, ToolReturnPart)}
    seat, name = next(each for each in enumerate(PREFERENCES) if f"the {each[1]} panelist" in str(info.instructions))

    def score(text: str, question: str) -> tuple[int, int]:
        return len(set(terms(text)) & set(terms(question))), PREFERENCES[name](text)

    def call(tool: str, **arguments: str) -> ModelResponse:
        return ModelResponse(parts=[ToolCallPart(tool, arguments)])

    if info.model_request_parameters.output_object:  # only a ballot asks for structured output
        ballot = json.loads(prompt.partition("\n")[2])
        quotes = {author: text.partition(" (source: ")[0] for author, text in ballot["by_panelist"].items()}
        best = max(quotes, key=lambda author: (quotes[author] != NO_ANSWER, score(quotes[author], ballot["question"])))
        reason = f"Keywords in common with the question: {score(quotes[best], ballot['question'])[0]}."
        return ModelResponse(parts=[TextPart(json.dumps({"choice": best, "reason": reason}))])
    if "search_documents" not in results:
        return call("search_documents", query=prompt)
    if not (paths := cast(list[str], results["search_documents"])):
        return ModelResponse(parts=[TextPart(NO_ANSWER)])
    path = paths[seat % len(paths)]
    if "read_document" not in results:
        return call("read_document", path=path)
    matches = [sentence for sentence in sentences(str(results["read_document"])) if score(sentence, prompt)[0]]
    # Complete sentences rank above headings and table rows.
    quote = max(matches, key=lambda sentence: (fitness(sentence) > 0, score(sentence, prompt)), default="")
    return ModelResponse(parts=[TextPart(f"{quote} (source: {path})" if quote else NO_ANSWER)])


MODEL = FunctionModel(respond, model_name="scripted")
