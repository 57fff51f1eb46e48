"""Spells the types and bounds of rustdoc's JSON as Rust source."""

from collections import Counter, deque
from typing import Any

Json = Any

# rustdoc gives the path of a definition, which is often in a private module. These crates export
# their types from the first module on that path.
STD = {"std", "core", "alloc"}
PRELUDE = {
    "AsRef", "Box", "Clone", "Copy", "Default", "Eq", "Fn", "FnMut", "FnOnce", "From", "FromIterator", "Future",
    "Into", "IntoIterator", "Iterator", "Option", "Ord", "PartialEq", "PartialOrd", "Result", "Send", "Sized",
    "String", "Sync", "ToString", "TryFrom", "Vec",
}  # fmt: skip
# The public paths of other foreign items, by the start of their defining path. Types of crates that
# are not listed are left to inference, so that the program needs few dependencies.
FOREIGN = {
    "std::os::fd": "std::os::fd",
    "core::sync::atomic": "std::sync::atomic",
    "anyhow": "anyhow",
    "tokio::sync::watch": "tokio::sync::watch",
    "tokio::sync::mpsc": "tokio::sync::mpsc",
    "tokio::sync::oneshot": "tokio::sync::oneshot",
    "tokio::net": "tokio::net",
    "tonic::status": "tonic",
    "tonic::transport::channel": "tonic::transport",
    "bytes::bytes": "bytes",
    "bytes::buf": "bytes",
    "prost::message": "prost",
    "tokio_stream::wrappers": "tokio_stream::wrappers",
    "rustls_pki_types": "rustls::pki_types",
}
# Spelled in full, because their short names are taken or would mislead.
QUALIFIED = {"Error", "Result", "Sender", "Receiver"}


class Unnameable(Exception):
    """A type has no public path, in a place where inference cannot supply it."""


class Crate:
    """A crate's items, and the names by which a program refers to them."""

    def __init__(self, document: Json) -> None:
        self.index = {int(key): item for key, item in document["index"].items()}
        self.definitions = {int(key): entry for key, entry in document["paths"].items()}
        self.exports: list[tuple[str, str, int | None]] = []
        self.paths: dict[int, str] = {}
        self.imports: dict[str, str] = {}
        self._walk(document["root"])

        # An item is imported under its own name if no other public item has that name.
        names = Counter(path.rsplit("::")[-1] for path in self.paths.values())
        self.short = {name for name, count in names.items() if count == 1} - PRELUDE - QUALIFIED
        self.taken = set(names)

    def _walk(self, root: int) -> None:
        """Breadth first, so that an item is known by its shortest path."""
        pending = deque([("", root)])
        while pending:
            module, module_id = pending.popleft()
            for name, target in self._members(module_id):
                self.exports.append((module, name, target))
                if target is None or target in self.paths:
                    continue
                self.paths[target] = f"{module}::{name}".removeprefix("::")
                if "module" in self.index[target]["inner"]:
                    pending.append((self.paths[target], target))

    def _members(self, module_id: int) -> list[tuple[str, int | None]]:
        """Definitions come before re-exports. A re-exported foreign item has no id."""
        members: list[tuple[str, int | None]] = []
        items = [self.index[member] for member in self.index[module_id]["inner"]["module"]["items"]]
        for item in sorted(items, key=lambda item: "use" in item["inner"]):
            use = item["inner"].get("use")
            if item["visibility"] != "public":
                continue
            if use is None:
                members.append((item["name"], item["id"]))
            elif use["is_glob"]:
                members += self._members(use["id"])
            else:
                members.append((use["name"], use["id"] if use["id"] in self.index else None))
        return members

    def name(self, item_id: int) -> str:
        if item_id in self.paths:
            path = self.paths[item_id]
            last = path.rsplit("::")[-1]
            return last if last in self.short and last[0].isupper() else path
        if item_id not in self.definitions:
            raise Unnameable
        return self._foreign_name(self.definitions[item_id]["path"])

    def _foreign_name(self, segments: list[str]) -> str:
        last, defined = segments[-1], "::".join(segments)
        module = next((to for start, to in FOREIGN.items() if defined.startswith(f"{start}::")), None)
        if module is None and segments[0] in STD:
            module = f"std::{segments[1]}"
        if module is None:
            raise Unnameable

        path = f"{module}::{last}"
        if last in PRELUDE and segments[0] in STD and path not in ("std::io::Result", "std::fmt::Result"):
            return last
        if last in self.taken | QUALIFIED | PRELUDE or self.imports.setdefault(last, path) != path:
            return path
        return last


class Speller:
    """Spells types for a function body, where `_` and elided lifetimes are allowed, or for a signature."""

    def __init__(self, crate: Crate, self_type: Json = None, *, in_body: bool = True) -> None:
        self.crate, self.self_type, self.in_body = crate, self_type, in_body

    def type(self, node: Json) -> str:
        try:
            return self._type(node)
        except Unnameable:
            if self.in_body:
                return "_"
            raise

    def _type(self, node: Json) -> str:
        match node:
            case {"generic": "Self"} if self.self_type:
                return self._type(self.self_type)
            case {"primitive": "never"}:
                raise Unnameable
            case {"generic": name} | {"primitive": name}:
                return str(name)
            case {"resolved_path": path}:
                return self.path(path)
            case {"tuple": [only]}:
                return f"({self.type(only)},)"
            case {"tuple": members}:
                return f"({self.types(members)})"
            case {"slice": element}:
                return f"[{self.type(element)}]"
            case {"array": {"type": element, "len": length}}:
                return f"[{self.type(element)}; {length}]"
            case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": is_mutable, "type": target}}:
                start = f"&{self.lifetime(lifetime)} ".replace("'_ ", "") + "mut " * is_mutable
                spelled = self._type(target)
                return f"{start}({spelled})" if "dyn_trait" in target and "+" in spelled else start + spelled
            case {"dyn_trait": {"traits": traits, "lifetime": lifetime}}:
                bounds = [self.signature().path(bound["trait"]) for bound in traits]
                return "dyn " + " + ".join(bounds + [self.lifetime(lifetime)] * bool(lifetime))
            case {"function_pointer": {"sig": signature}}:
                inputs = [node for _, node in signature["inputs"]]
                return "fn" + self.signature().call(inputs, signature["output"])
            case {"impl_trait": bounds} if not self.in_body:
                return f"impl {self.bounds(bounds)}"
            case {"qualified_path": {"self_type": {"generic": "Self"}, "name": name}} if not self.in_body:
                return f"Self::{name}"
        raise Unnameable

    def types(self, nodes: list[Json]) -> str:
        return ", ".join(map(self.type, nodes))

    def signature(self) -> "Speller":
        return Speller(self.crate, self.self_type, in_body=False)

    def lifetime(self, name: str | None) -> str:
        return name if name and (name == "'static" or not self.in_body) else "'_"

    def call(self, inputs: list[Json], output: Json) -> str:
        return f"({self.types(inputs)})" + (f" -> {self.type(output)}" if output else "")

    def path(self, path: Json) -> str:
        name = self.crate.name(path["id"])
        match path["args"]:
            case {"parenthesized": {"inputs": inputs, "output": output}}:
                return name + self.call(inputs, output)
            case {"angle_bracketed": {"args": arguments, "constraints": constraints}} if arguments or constraints:
                spelled = [*map(self._argument, arguments), *map(self._constraint, constraints)]
                return f"{name}<{', '.join(spelled)}>"
        return name

    def _argument(self, argument: Json) -> str:
        match argument:
            case {"lifetime": name}:
                return self.lifetime(name)
            case {"type": node}:
                return self.type(node)
        return str(argument["const"]["expr"])

    def _constraint(self, constraint: Json) -> str:
        match constraint["binding"]:
            case {"equality": {"type": node}}:
                return f"{constraint['name']} = {self.type(node)}"
        return f"{constraint['name']}: {self.bounds(constraint['binding']['constraint'])}"

    def bounds(self, bounds: list[Json]) -> str:
        spelled = []
        for bound in bounds:
            match bound:
                case {"outlives": lifetime}:
                    spelled.append(lifetime)
                case {"trait_bound": {"trait": path, "modifier": modifier, "generic_params": params}}:
                    binder = f"for<{', '.join(param['name'] for param in params)}> " if params else ""
                    spelled.append(binder + "?" * (modifier == "maybe") + self.path(path))
        return " + ".join(spelled)

    def generics(self, *scopes: Json) -> tuple[str, str]:
        """The parameter list and the where clause. Parameters that stand for `impl Trait` are left out."""
        lifetimes, params, predicates = [], [], []
        for scope in scopes:
            for param in scope["params"]:
                match param["kind"]:
                    case {"lifetime": {"outlives": outlives}}:
                        lifetimes.append(param["name"])
                        predicates += [f"{param['name']}: {outlived}" for outlived in outlives]
                    case {"type": {"is_synthetic": False, "bounds": bounds}}:
                        params.append(f"{param['name']}: {self.bounds(bounds)}" if bounds else param["name"])
                    case {"const": {"type": node}}:
                        params.append(f"const {param['name']}: {self.type(node)}")
            for predicate in scope["where_predicates"]:
                if bound := predicate.get("bound_predicate"):
                    predicates.append(f"{self.type(bound['type'])}: {self.bounds(bound['bounds'])}")
                elif bound := predicate.get("lifetime_predicate"):
                    predicates.append(f"{bound['lifetime']}: {' + '.join(bound['outlives'])}")

        listed = ", ".join(lifetimes + params)
        return f"<{listed}>" if listed else "", f" where {', '.join(predicates)}" if predicates else ""
