#!/usr/bin/env python3
"""Prints every public item of the SDK crates, one a line: what kind it is, its path, its type.

    list-items.py DIRECTORY_OF_RUSTDOC_JSON >items.txt        (tests/compat/README.md says how those files are made)
"""

import json
import pathlib
import sys

SDK = ["datanode", "metasrv_client"]
# What rustdoc adds, or what hangs on private fields in a way that no program asks about.
UNSAID = {"StructuralPartialEq", "Freeze", "UnsafeUnpin", "RefUnwindSafe", "UnwindSafe", "Drop"}

docs = {path.stem: json.loads(path.read_text()) for path in pathlib.Path(sys.argv[1]).glob("*.json")}
items = []


def only(value):
    """Kind and content of one of rustdoc's tagged values."""
    return next(iter(value.items())) if isinstance(value, dict) else (value, None)


def last(path):
    return path.split("::")[-1]


def arguments(given):
    if not given:
        return ""
    kind, of = only(given)
    if kind == "parenthesized":
        output = f" -> {typed(of['output'])}" if of["output"] else ""
        return f"({', '.join(map(typed, of['inputs']))}){output}"
    texts = [typed(part["type"]) if "type" in part else part["lifetime"] for part in of["args"]]
    for constraint in of["constraints"]:
        texts.append(f"{constraint['name']} = {typed(constraint['binding']['equality']['type'])}")
    return f"<{', '.join(texts)}>" if texts else ""


def bounds(given):
    texts = []
    for bound in given:
        kind, of = only(bound)
        texts.append(last(of["trait"]["path"]) + arguments(of["trait"]["args"]) if kind == "trait_bound" else of)
    return " + ".join(texts)


def typed(given):
    kind, of = only(given)
    if kind == "resolved_path":
        return last(of["path"]) + arguments(of["args"])
    if kind == "borrowed_ref":
        lifetime = f"{of['lifetime']} " if of["lifetime"] else ""
        return f"&{lifetime}{'mut ' if of['is_mutable'] else ''}{typed(of['type'])}"
    if kind == "tuple":
        return f"({', '.join(map(typed, of))})"
    if kind == "slice":
        return f"[{typed(of)}]"
    if kind == "impl_trait":
        return f"impl {bounds(of)}"
    if kind == "dyn_trait":
        return "dyn " + " + ".join(last(each["trait"]["path"]) + arguments(each["trait"]["args"]) for each in of["traits"])
    if kind in ("primitive", "generic"):
        return of
    raise SystemExit(f"a kind of type that this script does not know: {kind}")


def signature(function):
    inputs, output = function["sig"]["inputs"], function["sig"]["output"]
    texts = [typed(of) for _, of in inputs]
    output = f" -> {typed(output)}" if output else ""
    return f"{'async ' if function['header']['is_async'] else ''}fn({', '.join(texts)}){output}"


def fields(index, ids):
    return [(index[str(id)]["name"], typed(index[str(id)]["inner"]["struct_field"])) for id in ids if id is not None]


def add(*parts):
    items.append(" ".join(part for part in parts if part))


def walk(doc, item, path):
    index = doc["index"]
    kind, of = only(item["inner"])
    if kind == "module":
        for id in of["items"]:
            member = index[str(id)]
            if member["visibility"] == "public":
                walk(doc, member, f"{path}::{member['name']}" if member["name"] else path)
    elif kind == "use":
        path = f"{path}::{of['name']}"
        there = doc["paths"][str(of["id"])]["path"]
        # What another crate of ours defines is described in that crate's file.
        home = docs[there[0]]
        id = next(id for id, known in home["paths"].items() if known["path"] == there and id in home["index"])
        walk(home, home["index"][id], path)
    elif kind == "function":
        add("fn", path, signature(of))
    elif kind == "type_alias":
        add("type", path, typed(of["type"]))
    elif kind == "trait":
        add("trait", path, bounds(of["bounds"]))
        for id in of["items"]:
            method = index[str(id)]
            has_default = method["inner"]["function"]["has_body"]
            add("provided" if has_default else "required", f"{path}::{method['name']}")
    elif kind in ("struct", "enum"):
        shape, members = only(of["kind"]) if kind == "struct" else ("enum", None)
        visible = [index[str(id)]["inner"]["struct_field"] for id in members if id is not None] if shape == "tuple" else []
        add(kind, path, f"({', '.join(map(typed, visible))})" if visible else "")
        if kind == "enum":
            for id in of["variants"]:
                shape, inner = only(index[str(id)]["inner"]["variant"]["kind"])
                members = fields(index, inner if shape == "tuple" else inner["fields"]) if inner else []
                texts = [type if shape == "tuple" else f"{name}: {type}" for name, type in members]
                add("variant", f"{path}::{index[str(id)]['name']}", f"({', '.join(texts)})" if texts else "")
        elif shape == "plain":
            for name, type in fields(index, members["fields"]):
                add("field", f"{path}::{name}", type)
        implemented(index, of["impls"], path)
    else:
        raise SystemExit(f"{path}: a kind of item that this script does not know: {kind}")


def implemented(index, impls, path):
    for id in impls:
        of = index[str(id)]["inner"]["impl"]
        if of["trait"] is None:
            for member in (index[str(id)] for id in of["items"] if str(id) in index):
                kind, inner = only(member["inner"])
                if member["visibility"] == "public":
                    what = signature(inner) if kind == "function" else typed(inner["type"])
                    add("method" if kind == "function" else "constant", f"{path}::{member['name']}", what)
        elif of["blanket_impl"] is None and not of["is_negative"]:
            name = last(of["trait"]["path"])
            if name not in UNSAID:
                add("implements", path, name + arguments(of["trait"]["args"]))


for crate in SDK:
    walk(docs[crate], docs[crate]["index"][str(docs[crate]["root"])], crate)
print("\n".join(sorted(items)))
