"""Finds the names that the plugin has only in strings. No type checker sees them, and most have a default that hides a rename."""

import ast
from collections.abc import Iterable, Iterator
from pathlib import Path

# These lists are matched against upstream's names in other ways than with getattr.
LISTS = "LOADED_BUFFERS", "STORE_SETTINGS", "_WINDOWS"

Values = dict[str, list[ast.expr]]  # the expressions from which each variable gets its values


def read_by(package: Path) -> dict[str, set[str]]:
    """Returns the files that read each name. A name that is known only at run time appears as FILE:EXPRESSION."""
    trees = {path.relative_to(package).as_posix(): ast.parse(path.read_text()) for path in sorted(package.rglob("*.py"))}
    constants = {file: _values(tree.body) for file, tree in trees.items()}
    imported = {name: values for found in constants.values() for name, values in found.items()}
    readers: dict[str, set[str]] = {}
    for file, tree in trees.items():
        names = {name for variable in LISTS for value in constants[file].get(variable, ()) for name in _strings(value, {})}
        for key, values in _keys(tree, imported | constants[file]):
            names |= set(_strings(key, values)) or {f"{file}:{ast.unparse(key)}"}
        for name in names:
            if not name.startswith("kvctrl_"):
                readers.setdefault(name.lstrip("."), set()).add(file)
    return readers


def _keys(node: ast.AST, values: Values) -> Iterator[tuple[ast.expr, Values]]:
    """Yields the expressions that name an attribute, with the variables that they can see."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            parameters: Values = {argument.arg: [] for argument in ast.walk(node.args) if isinstance(argument, ast.arg)}
            values = values | parameters | _values(inner for inner in ast.walk(node) if isinstance(inner, ast.stmt))
        case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
            values = values | _values(node.generators)
        case (ast.Call(func=ast.Name("getattr" | "hasattr"), args=[_, key, *_])
              | ast.Subscript(value=ast.Call(func=ast.Name("vars")), slice=key)
              | ast.Compare(left=key, ops=[ast.In() | ast.NotIn()], comparators=[ast.Call(func=ast.Name("vars"))])
              | ast.Call(func=ast.Attribute(ast.Call(func=ast.Name("vars")), "get" | "pop" | "setdefault"), args=[key, *_])
              | ast.BinOp(left=ast.Call(func=ast.Attribute(ast.Call(func=ast.Name("vars")), "keys")), right=key)):
            yield key, values
    for child in ast.iter_child_nodes(node):
        yield from _keys(child, values)


def _values(nodes: Iterable[ast.AST]) -> Values:
    values: Values = {}
    for node in nodes:
        match node:
            case ast.Assign(targets=[ast.Tuple(targets)], value=ast.Tuple(sources)) if len(targets) == len(sources):
                pairs = list(zip(targets, sources, strict=True))
            case (ast.Assign(targets=[target], value=source) | ast.AnnAssign(target=target, value=ast.expr() as source)
                  | ast.For(target=target, iter=source) | ast.comprehension(target=target, iter=source)):
                pairs = [(target, source)]
            case _:
                continue
        for target, source in pairs:
            for variable in ast.walk(target):
                if isinstance(variable, ast.Name) and isinstance(variable.ctx, ast.Store):
                    values.setdefault(variable.id, []).append(source)
    return values


def _strings(expression: ast.expr, values: Values) -> Iterator[str]:
    """Yields the strings that an expression consists of. It follows variables, but does not look into the arguments of a call."""
    parts: list[ast.expr] = []
    match expression:
        case ast.Constant(str(text)):
            yield text
        case ast.Name(name):
            parts, values = values.get(name, []), values | {name: []}
        case ast.Attribute(ast.Name(module), name) if module.startswith("_"):  # a constant of another module
            parts, values = values.get(name, []), values | {name: []}
        case ast.Tuple(elements) | ast.List(elements) | ast.Set(elements):
            parts = elements
        case ast.Dict(keys, entries):
            parts = [*filter(None, keys), *entries]
        case ast.BinOp(left=first, right=second) | ast.IfExp(body=first, orelse=second):
            parts = [first, second]
        case ast.Starred(value) | ast.Call(func=ast.Attribute(value, "items" | "keys" | "values")):
            parts = [value]
    for part in parts:
        yield from _strings(part, values)
