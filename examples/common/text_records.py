"""The text of one record: a document, a prompt with its completion, or a chat."""

import json
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

Chat = Callable[[list[dict[str, Any]]], str]
"""Turns messages with ``role`` and ``content`` into text."""
Entries = list[tuple[str, Any]]
"""The values of a record, each with the name of its field in lower case."""

_USUAL = (("text",), ("messages",), ("prompt", "completion"))
_CALLS = ("tool_calls", "function_call")
_TOOL_PARTS = ("tool_use", "tool_result")


@dataclass(frozen=True)
class Fields:
    """The fields that can hold the text: the ``named`` one, or the usual ones for None."""

    named: str | None = None

    def among(self, names: Collection[str]) -> list[tuple[str, ...]]:
        """Return the fields, or pairs of fields, that ``names`` has, in the order of preference."""
        known = [(self.named,)] if self.named else _USUAL
        return [fields for fields in known if all(field in names for field in fields)]

    def lack(self, entries: Entries) -> str:
        """Return what a record has instead of the fields; nothing if it has them, even empty ones."""
        names = [name for name, _ in entries]
        if self.among(names):
            return ""
        wanted = f"`{self.named}`" if self.named else "`text`, `messages`, or `prompt` and `completion`"
        return f"has {', '.join(names[:8]) or 'no fields'} instead of {wanted} (--text-field names another)"

    def text_of(self, entries: Entries, chat: Chat) -> str:
        """Return the text in the first fields that are filled. In an export, each record has all fields.

        A completion may stand alone, but a prompt without one is no text: it would teach the model not to answer.

        Raises:
            ValueError: if one of them occurs twice, or is neither text nor a list of messages.
        """
        for fields in self.among([name for name, _ in entries]):
            values = [_value(entries, field) for field in fields]
            if _is_filled(values[-1]):
                return _joined(list(filter(_is_filled, values)), fields[0], chat)
        return ""

    def why_no_text(self, entries: Entries) -> str:
        """Return why :meth:`text_of` has found nothing in a record."""
        if lack := self.lack(entries):
            return lack
        has_prompt = self.named is None and any(name == "prompt" and _is_filled(value) for name, value in entries)
        return "has no `completion`" if has_prompt else "is empty"


def as_lines(messages: list[dict[str, Any]]) -> str:
    """Return a chat as lines of ``role: content``, with tool calls in JSON, for models without a template."""
    lines = []
    for message in messages:
        calls = [_as_json(message[key]) for key in _CALLS if message.get(key)]
        said = " ".join(filter(None, (message["content"], *calls)))
        lines.append(f"{message['role']}: {said}")
    return "\n".join(lines)


def _value(entries: Entries, field: str) -> Any:
    value, *others = (value for name, value in entries if name == field)
    if any(other != value for other in others):
        raise ValueError(f"the record has `{field}` twice, with different values. Rename one of them.")
    return _messages(value) if field == "messages" else value


def _messages(value: Any) -> Any:
    """Return the value of ``messages``, which a table has as JSON; None for a number of messages."""
    if isinstance(value, str) and value.strip():
        try:
            value = json.loads(value)
        except json.JSONDecodeError as error:
            raise ValueError(f"`messages` is not JSON ({error.msg}). Mend it, or pass --text-field.") from None
    return None if isinstance(value, (int, float)) else value


def _is_filled(value: Any) -> bool:
    return bool(value.strip()) if isinstance(value, str) else value not in (None, [], {})


def _joined(values: list[Any], field: str, chat: Chat) -> str:
    if any(isinstance(value, (list, dict)) for value in values):
        try:
            return chat([_message(message) for value in values for message in value])
        except TypeError, KeyError, AttributeError:
            raise ValueError(f"`{field}` must be text, or a list of messages with `role` and `content`") from None
    first, second = [*map(str, values), ""][:2]
    touch = second and not (first[-1].isspace() or second[0].isspace())
    return first + ("\n" if touch else "") + second


def _message(message: Any) -> dict[str, Any]:
    """Return a message with text as its ``content``, and without nulls, which a template takes for entries."""
    filled = {key: value for key, value in message.items() if value is not None}
    is_call = any(key in filled for key in _CALLS)
    content = (message.get("content") if is_call else message["content"]) or ""
    if not isinstance(content, str):
        content = "".join(map(_part, content))
    return filled | {"role": message["role"], "content": content}


def _part(part: Any) -> str:
    """Return a part of a message as text; nothing for an image or a sound."""
    return _as_json(part) if part["type"] in _TOOL_PARTS else part.get("text") or ""


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
