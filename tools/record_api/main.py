#!/usr/bin/env python3
"""Prints a Rust program that compiles only while a released library's public API remains.

Run it once for each release, in a checkout of that release:

    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS='-Z unstable-options --output-format json' cargo doc --lib --no-deps
    tools/record_api/main.py target/doc >tests/fixtures/release-X.Y/api.rs

The program imports every public path, reads every field, matches every variant, calls every function
with typed arguments, requires each type's traits and implements each trait. tests/released_api.rs
compiles it. Hidden items are left out. Items that it can only pin in part are listed on
standard error.
"""

import sys
import textwrap
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from merging import merge
from spelling import Crate, Json, Speller, Unnameable

# Replicated state can only grow, so its structs and enums are not matched exhaustively.
GROWING = ("model::", "proto::")
# The recorded descriptors already pin the members of generated types.
GENERATED = "proto::v1"
# Marker traits that programs do not rely on, or cannot name.
IGNORED_TRAITS = {
    "Drop", "Freeze", "RefUnwindSafe", "StructuralPartialEq", "TrivialClone", "Unpin", "UnsafeUnpin", "UnwindSafe",
}  # fmt: skip

HEADER = """\
//! The public API of nodectl {version}, written by tools/record_api. Do not edit.

fn any<T>() -> T {{ loop {{}} }}
fn output<F: Future>(_: F) -> F::Output {{ any() }}
macro_rules! has {{ ($type:ty: $($bounds:tt)+) => {{{{ fn has<T: ?Sized + $($bounds)+>() {{}} has::<$type>() }}}} }}
"""


def note(name: str, reason: str) -> None:
    print(f"{name}: {reason}", file=sys.stderr)


def imports(crate: Crate) -> Iterator[str]:
    """Every public path. `as _` checks a path without taking its name."""
    modules = defaultdict(set)
    for module, name, target in crate.exports:
        is_first = target is not None and crate.paths[target] == f"{module}::{name}".removeprefix("::")
        is_named = target is not None and is_first and crate.name(target) == name
        modules[f"nodectl::{module}".removesuffix("::")].add(name if is_named else f"{name} as _")
    for name, path in crate.imports.items():
        modules[path.rsplit("::", 1)[0]].add(name)

    for module, names in sorted(modules.items()):
        line = f"use {module}::{{{', '.join(name.replace(' ', '~') for name in sorted(names))}}};"
        yield textwrap.fill(line, 160, subsequent_indent="    ").replace("~", " ")


def call(speller: Speller, callee: str, function: Json, *scopes: Json) -> Iterator[str]:
    """Calls a function. A generic one is called from a function with the same bounds."""
    scopes += (function["generics"],)
    params = function["generics"]["params"]
    explicit = [param["name"] for param in params if is_explicit(param)]
    callee += f"::<{', '.join(explicit)}>" * bool(explicit)
    arguments = [argument_type(node, params) for _, node in function["sig"]["inputs"]]
    expression = f"{callee}({', '.join(f'any::<{speller.type(node)}>()' for node in arguments)})"

    result = function["sig"]["output"] or {"tuple": []}
    if function["header"]["is_async"]:
        expression = f"output({expression})"
    for bound in result.get("impl_trait", []):
        trait = bound.get("trait_bound", {}).get("trait", {"path": ""})
        if trait["path"].endswith(("Future", "Iterator")):
            result = trait["args"]["angle_bracketed"]["constraints"][0]["binding"]["equality"]["type"]
            is_future = trait["path"].endswith("Future")
            expression = f"output({expression})" if is_future else f"{expression}.next().unwrap()"
    if function["header"]["is_unsafe"]:
        expression = f"unsafe {{ {expression} }}"

    yield from within(speller, callee, f"let _: {speller.type(result)} = {expression};", *scopes)


def is_explicit(param: Json) -> bool:
    return "const" in param["kind"] or not param["kind"].get("type", {"is_synthetic": True})["is_synthetic"]


def argument_type(node: Json, params: list[Json]) -> Json:
    """Replaces each `impl Trait` in an argument with a type parameter, which it adds to `params`."""
    if isinstance(node, list):
        return [argument_type(inner, params) for inner in node]
    if not isinstance(node, dict):
        return node
    if "impl_trait" not in node:
        return {key: argument_type(inner, params) for key, inner in node.items()}

    kind = {"type": {"is_synthetic": False, "bounds": argument_type(node["impl_trait"], params)}}
    params.append({"name": f"I{len(params)}", "kind": kind})
    return {"generic": params[-1]["name"]}


def within(speller: Speller, name: str, statement: str, *scopes: Json) -> Iterator[str]:
    """The statement, inside a function that declares the type parameters of `scopes` if there are any."""
    if all("lifetime" in param["kind"] for scope in scopes for param in scope["params"]):
        yield statement
        return
    try:
        params, where = speller.signature().generics(*scopes)
        yield f"{{ fn generic{params}(){where} {{ {statement} }} }}"
    except Unnameable:
        note(name, "a bound cannot be named, so the signature is not pinned")


def own_type(item: Json, generics: Json) -> Json:
    arguments = [
        {"lifetime": "'_"} if "lifetime" in param["kind"] else {"type": {"generic": param["name"]}}
        for param in generics["params"]
    ]
    return {"resolved_path": {"id": item["id"], "args": {"angle_bracketed": {"args": arguments, "constraints": []}}}}


def pattern(speller: Speller, name: str, kind: Json, *, is_open: bool) -> tuple[str, str]:
    """A pattern for a struct or a variant, and a statement that checks the types of its fields."""
    match kind:
        case {"tuple": ids}:
            is_open |= None in ids
        case {"plain": {"fields": ids, "has_stripped_fields": is_stripped}} | {
            "struct": {"fields": ids, "has_stripped_fields": is_stripped}
        }:
            is_open |= is_stripped
        case _:
            return name + " { .. }" * is_open, ""

    fields = [speller.crate.index[field] for field in ids if field is not None]
    names = [f"_{field['name']}" if field["name"].isdigit() else field["name"] for field in fields]
    parts = [f"{name[1:]}: {name}" if name[1:].isdigit() and name[0] == "_" else name for name in names]
    types = [f"&{speller.type(field['inner']['struct_field'])}" for field in fields]
    check = f"let _: ({', '.join(types)}) = ({', '.join(names)});" if fields else ""
    return f"{name} {{ {', '.join(parts + ['..'] * is_open)} }}", check


def data_type(crate: Crate, item: Json, kind: str) -> Iterator[str]:
    """The fields or variants of a type, its methods and its traits."""
    inner, name = item["inner"][kind], crate.name(item["id"])
    speller = Speller(crate, own_type(item, inner["generics"]))
    is_open = crate.paths[item["id"]].startswith(GROWING) or "non_exhaustive" in item["attrs"]
    # A reference, because fields cannot be moved out of a type that implements Drop.
    value = f"any::<&{speller.type(speller.self_type)}>()"

    def arm(name: str, kind: Json) -> str:
        matched, check = pattern(speller, name, kind, is_open=is_open)
        return f"{matched} => {{ {check} }}" if check else f"{matched} => {{}}"

    if kind == "struct":
        arms = [arm(name, inner["kind"])]
    else:
        variants = [crate.index[variant] for variant in inner["variants"]]
        arms = [arm(f"{name}::{variant['name']}", variant["inner"]["variant"]["kind"]) for variant in variants]
        arms += ["_ => {}"] * is_open
    separator = "\n        " if len(arms) > 1 else " "
    if arms != [f"{name} {{ .. }} => {{}}"]:
        yield from within(speller, name, f"match {value} {{{separator}{separator.join(arms)} }}", inner["generics"])

    blocks = [crate.index[block]["inner"]["impl"] for block in inner["impls"]]
    for block in blocks:
        if block["trait"] is None:
            yield from members(Speller(crate, block["for"]), block["items"], block["generics"])
    yield from traits(speller, item, blocks)


def members(speller: Speller, ids: list[int], generics: Json) -> Iterator[str]:
    owner = speller.type(speller.self_type)
    owner = f"<{owner}>" if "<" in owner else owner
    for member in (speller.crate.index[member] for member in ids):
        name = f"{owner}::{member['name']}"
        match member["inner"]:
            case {"function": function}:
                yield from call(speller, name, function, generics)
            case {"assoc_const": {"type": node}}:
                yield from within(speller, name, f"let _: {speller.type(node)} = {name};", generics)


def traits(speller: Speller, item: Json, blocks: list[Json]) -> Iterator[str]:
    """The traits that a type without parameters implements, except through blanket impls."""
    bounds = set()
    for block in blocks:
        if block["trait"] is None or block["blanket_impl"] or block["is_negative"] or block["generics"]["params"]:
            continue
        is_own = block["for"].get("resolved_path", {}).get("id") == item["id"]
        if not is_own or block["trait"]["path"] in IGNORED_TRAITS or "<" in speller.type(block["for"]):
            continue
        try:
            bound = speller.signature().path(block["trait"])
        except Unnameable:
            continue
        bounds.add(bound.replace("<&", "<&'static ").replace("'static 'static", "'static").replace("'_", "'static"))
    if bounds:
        yield f"has!({speller.crate.name(item['id'])}: {' + '.join(sorted(bounds))});"


def trait(crate: Crate, item: Json) -> Iterator[str]:
    """Calls each method, and implements the required ones, so that a new method needs a default."""
    inner, name = item["inner"]["trait"], crate.name(item["id"])
    items = [crate.index[member] for member in inner["items"]]
    bound = {"trait_bound": {"trait": {"id": item["id"], "args": None}, "modifier": "none", "generic_params": []}}
    param = {"name": "This", "kind": {"type": {"is_synthetic": False, "bounds": [bound]}}}
    if inner["generics"]["params"] or any("function" not in member["inner"] for member in items):
        note(name, "only the path of a trait with parameters or associated items is pinned")
        return

    speller, required = Speller(crate, in_body=False), []
    try:
        for member in items:
            function = member["inner"]["function"]
            if not function["has_body"]:
                required.append(method(speller, member["name"], function))
        body = "".join(f"\n        {line}" for line in required)
        yield f"{{ #[derive(Clone, Debug)] struct This; impl {name} for This {{{body} }} }}"
    except Unnameable:
        note(name, "a type cannot be named, so the trait is not implemented")
    yield from members(Speller(crate, {"generic": "This"}), inner["items"], {"params": [param], "where_predicates": []})


def method(speller: Speller, name: str, function: Json) -> str:
    params, where = speller.generics(function["generics"])
    inputs = [f"{'self' if name == 'self' else '_'}: {speller.type(node)}" for name, node in function["sig"]["inputs"]]
    result = speller.type(function["sig"]["output"] or {"tuple": []})
    body = "std::future::pending()" if result.startswith("impl Future") else "any()"
    start = "async " * function["header"]["is_async"]
    return f"{start}fn {name}{params}({', '.join(inputs)}) -> {result}{where} {{ {body} }}"


def statements(crate: Crate, item: Json) -> Iterator[str]:
    speller, name = Speller(crate), crate.name(item["id"])
    match item["inner"]:
        case {"struct": _}:
            yield from data_type(crate, item, "struct")
        case {"enum": _}:
            yield from data_type(crate, item, "enum")
        case {"trait": _}:
            yield from trait(crate, item)
        case {"function": function}:
            yield from call(speller, name, function)
        case {"constant": {"type": node}} | {"static": {"type": node}}:
            yield f"let _: &{speller.type(node)} = &{name};"
        case {"type_alias": {"type": node, "generics": {"params": []}}}:
            yield f"let _: {speller.type(node)} = any::<{name}>();"


def main() -> None:
    document = merge(Path(sys.argv[1]), "nodectl")
    crate = Crate(document)

    # One function for each item keeps type checking linear, and names the item in a compiler error.
    functions = []
    for item_id, path in sorted(crate.paths.items(), key=lambda entry: entry[1]):
        lines = [] if path.startswith(GENERATED) else list(statements(crate, crate.index[item_id]))
        body = f" {lines[0]} " if len(lines) == 1 else "".join(f"\n    {line}" for line in lines) + "\n"
        functions += [f"fn {path.replace('::', '_')}() {{{body}}}"] * bool(lines)

    print(HEADER.format(version=document["crate_version"]), *imports(crate), "", *functions, sep="\n")


if __name__ == "__main__":
    main()
