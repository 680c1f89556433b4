"""errors.md: the codes in verdict.proto and the server's tables of statuses, with the advice in errors.toml."""

import re
from collections import defaultdict
from http import HTTPStatus

from .markdown import prose, sentences, table
from .source import SourceError, check_described, find_one, read, read_texts, rust_files

PROTO = "proto/proto/verdict/v1/verdict.proto"
WEB = "server/web/src"


def upper_snake(name: str) -> str:
    return re.sub(r"\B[A-Z]", r"_\g<0>", name).upper()


def http_status(name: str) -> str:
    return str(HTTPStatus[name.replace("PAYLOAD_TOO_LARGE", "REQUEST_ENTITY_TOO_LARGE")].value)


def proto_enum(name: str) -> dict[str, str]:
    """The values with their comments."""
    body = find_one(PROTO, rf"\benum {name} \{{(.*?)\n *\}}")
    values = re.findall(r"((?: *//.*\n)*) *(\w+) = [1-9]", body)
    return {value: prose(comment.replace("//", "")) for comment, value in values}


def find_each(path: str, marker: str, pattern: str) -> list[tuple[str, str]]:
    """The pattern must match as often as the marker occurs, so that no code of another form is skipped."""
    text = read(path)
    found = re.findall(pattern, text)
    if len(found) != text.count(marker):
        raise SourceError(f"{path} has a `{marker}` of an unknown form: adapt tools/reference/generator/errors.py")
    return found


def grpc_statuses() -> dict[str, set[str]]:
    statuses = defaultdict(set)
    for status, code in find_each("server/engine/src/api/error.rs", "Detail::", r"Code::(\w+),\s+Detail::(\w+)"):
        statuses[upper_snake(code)].add(upper_snake(status))
    # A message that is too large is refused before the API.
    statuses["INVALID"].add(upper_snake(find_one("server/node/src/calls.rs", r"wire::status\(Code::(\w+)")))
    return statuses


def http_statuses() -> dict[str, set[str]]:
    statuses = defaultdict(set)
    problems = f"{WEB}/common/problem.rs"
    arms = find_one(problems, r"fn status\(code: RefusalCode\)(.*?)\n\}")
    for codes, status in re.findall(r"(?s)(RefusalCode::.*?)=>[\s{]*StatusCode::(\w+)", arms):
        for code in re.findall(r"RefusalCode::(\w+)", codes):
            statuses[upper_snake(code)].add(http_status(status))
    arguments = r'::new\(\s*[\w:]*StatusCode::(\w+),\s*"(\w+)"'
    found = [pair for path in rust_files(WEB) for pair in find_each(path, "Problem::new(", f"Problem{arguments}")]
    for status, code in found + re.findall(f"Self{arguments}", read(problems)):
        statuses[code].add(http_status(status))
    return statuses


def render() -> list[str]:
    texts = read_texts("errors")
    codes, settlements, grpc, http = proto_enum("Code"), proto_enum("Settlement"), grpc_statuses(), http_statuses()
    if codes.keys() != grpc.keys():
        raise SourceError(f"{PROTO} and the server differ in these error codes: {sorted(codes.keys() ^ grpc.keys())}")
    variants = find_one("proto/types/src/vocabulary.rs", r"pub enum ReasonCode \{(.*?)\n\}")
    commented = re.findall(r"((?: *///.*\n)*) *(\w+),", variants)
    reasons = {upper_snake(name): prose(comment.replace("///", "")) for comment, name in commented}
    retryable = find_one("proto/types/src/vocabulary.rs", r"let retryable = match code \{(.*?)=> true")
    retryable_reasons = [upper_snake(name) for name in re.findall(r"ReasonCode::(\w+)", retryable)]
    check_described("error codes", codes, texts["codes"], "errors")
    check_described("error codes of the HTTP port", http.keys() - codes.keys(), texts["http"], "errors")
    check_described("reasons for aborts", reasons, texts["reasons"], "errors")

    def listed(statuses: set[str]) -> str:
        return ", ".join(sorted(statuses))

    introductions, advice = texts["introductions"], "Meaning, and what to do"
    return [
        "# Errors",
        introductions["page"],
        "## Error codes",
        introductions["codes"],
        table(["Code", advice], [(f"`{code}`", sentences(text, texts["codes"][code])) for code, text in codes.items()]),
        "### Statuses",
        table(["Code", "gRPC", "HTTP"], [(f"`{code}`", listed(grpc[code]), listed(http[code])) for code in codes]),
        introductions["transport"],
        "## Further codes of the HTTP port",
        table(["Code", "HTTP", advice], [(f"`{code}`", listed(http[code]), it) for code, it in texts["http"].items()]),
        "## Reasons for an abort",
        introductions["reasons"],
        table(
            ["Code", "Retryable", advice],
            [
                (f"`{code}`", "yes" if code in retryable_reasons else "no", sentences(comment, texts["reasons"][code]))
                for code, comment in reasons.items()
            ],
        ),
        "## Settlements",
        introductions["settlements"],
        table(["Settlement", "How the branch ended"], [(f"`{name}`", text) for name, text in settlements.items()]),
    ]
