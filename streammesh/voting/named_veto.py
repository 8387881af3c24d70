"""Validates and stores ``veto={"legal": "reject"}``, with which an option wins if a certain role chooses it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from streammesh.errors import InvalidVote
from streammesh.wire.text_checks import is_text, plain

_EXAMPLE = "{'legal': 'reject'}"


@dataclass(frozen=True, slots=True)
class NamedVeto:
    """The roles that hold a veto, and the option that they can force. With one option, vetoes cannot conflict."""

    holders: tuple[str, ...]
    option: str

    @staticmethod
    def make(veto: object, options: Sequence[str], barred: Mapping[str, Sequence[str]]) -> NamedVeto | None:
        """Validate the argument ``veto``. Return None if it names no role. Raises `InvalidVote`."""
        if isinstance(veto, bool):
            return None
        invalid = f"invalid veto={veto!r:.120}"
        if not isinstance(veto, Mapping) or not all(map(is_text, veto)):
            raise InvalidVote(
                f"{invalid}: expected True, False or a dict from roles to the option that they can force, such as "
                f"{_EXAMPLE}"
            )
        for role, option in veto.items():
            if not is_text(option) or option not in options:
                raise InvalidVote(
                    f"{invalid}: give {role!r:.80} the option that wins if it vetoes, one of {list(options)!r:.200}"
                )
            if option in barred.get(role, ()):
                raise InvalidVote(
                    f"{invalid}: barred= keeps {role!r:.80} from choosing that option; remove one of them"
                )
        forced = {plain(option) for option in veto.values()}
        if len(forced) > 1:
            raise InvalidVote(f"{invalid}: these vetoes could conflict; give every role the same option")
        return NamedVeto(tuple(sorted(map(plain, veto))), forced.pop()) if forced else None

    def fields(self, options: Sequence[str], roles: Mapping[str, int], quorum: int) -> dict[str, str | int]:
        """Return the vote's hash fields. ``roles`` is empty in a vote among processes. Raises `InvalidVote`."""
        if not roles:
            raise InvalidVote(f"veto= names {self.holders[0]!r:.80}, so it needs roles=; ask roles, or pass veto=True")
        if unknown := [role for role in self.holders if role not in roles]:
            raise InvalidVote(f"veto= names {unknown[0]!r:.80}, which is not in roles=; expected: {', '.join(roles)}")
        return {
            "holders": " ".join(self.holders),
            "forced": options.index(self.option) + 1,
            # The stored format: `quorum` is out of reach, so that no reader that ignores the veto declares a winner.
            "quorum": len(roles) + 1,
            "real_quorum": quorum,
        }


def quorum_of(fields: Mapping[str, str]) -> int:
    """Return the quorum of the vote with these hash fields."""
    return int(fields.get("real_quorum") or fields["quorum"])
