"""The command `kinds`: what workers have declared, pauses, and generated definitions."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from cronoq import App
from cronoq._codegen import HEADER, WRITERS, KindSchemas, generate
from cronoq._codegen.go import is_package_name, package_name
from cronoq.client import Client
from cronoq.errors import CronoqError
from cronoq.kinds import DECLARABLE, Declared, KindInfo
from cronoq.spec import RetryPolicy

from .connection import Misconfigured
from .inputs import encoding_of, standard_input
from .root import FAILED, NOT_FOUND, UNAVAILABLE, CommandSession, app, session
from .show import dumped, json_escaped
from .sources import load_source

kinds = typer.Typer(help="Kinds: list, pause and declare them, and generate typed definitions.")
app.add_typer(kinds, name="kinds")


Name = Annotated[str, typer.Argument(help="The kind.")]
ItsPool = Annotated[str, typer.Option(help="Its pool, unless it is the default.")]
OnlyPool = Annotated[str, typer.Option(help="Only this pool.")]
OnlyKinds = Annotated[list[str] | None, typer.Option(help="Only this kind; may be repeated.")]
Text = Annotated[str, typer.Option(help="Part of the name.")]


class _Export(msgspec.Struct):
    kinds: list[KindSchemas]


@kinds.callback(invoke_without_command=True)
def list_unless_subcommand(context: typer.Context, pool: OnlyPool = "", text: Text = "") -> None:
    """List the kinds, unless a subcommand follows."""
    if context.invoked_subcommand is None:
        list_kinds(context, pool, text)
    elif pool or text:
        # Ignoring it would pause the kind of that name in the default pool.
        raise typer.BadParameter(f"options go after {context.invoked_subcommand!r}")


@kinds.command("list")
def list_kinds(context: typer.Context, pool: OnlyPool = "", text: Text = "") -> None:
    """List the kinds that are declared, paused, served or waiting."""
    here = session(context)
    found = here.run(lambda client: client.kinds(pool, text=text))
    if here.output.as_json:
        here.output.value([_for_programs(one, "payload_schema", "result_schema") for one in found])
    elif found:
        rows = [(k.pool, k.name, k.workers, _waiting(k), k.paused, k.declared) for k in found]
        here.output.table(("pool", "name", "workers", "waiting", "paused", "declared"), rows)
    elif not found.unavailable_shards:
        here.output.say("no kinds")
    here.output.missing(found.unavailable_shards)


@kinds.command()
def show(context: typer.Context, name: Name, pool: ItsPool = "") -> None:
    """Show a kind: its description, options and schemas, and who declared it."""
    here = session(context)
    found = here.run(lambda client: client.kind(name, pool=pool))
    if found.warning:
        here.output.warn(found.warning)
        if not (found.declared or found.paused or found.waiting):
            raise typer.Exit(NOT_FOUND)
    if here.output.as_json:
        here.output.value(_for_programs(found))
        return
    options = _options(found)
    here.output.fields(
        [
            ("pool", found.pool), ("name", found.name), ("workers", found.workers),
            ("waiting", _waiting(found)), ("paused", found.paused),
            ("declared", found.declared_at or False), ("by", found.declared_by),
            ("sdk", found.sdk), ("options", dumped(options) if options else ""),
        ]
    )  # fmt: skip
    if found.description:
        here.output.say(f"\n{found.description}")
    for role, schema in (("payload", found.payload_schema), ("result", found.result_schema)):
        if schema is not None:
            here.output.say(f"\n{role} {_indented(schema)}")


@kinds.command()
def pause(context: typer.Context, name: Name, pool: ItsPool = "") -> None:
    """Start no more tasks of a kind: they are admitted and wait, and running ones finish."""
    _set_paused(session(context), name, pool, is_paused=True)


@kinds.command()
def resume(context: typer.Context, name: Name, pool: ItsPool = "") -> None:
    """Start tasks of a paused kind again."""
    _set_paused(session(context), name, pool, is_paused=False)


def _set_paused(here: CommandSession, name: str, pool: str, *, is_paused: bool) -> None:
    async def work(client: Client) -> KindInfo:
        before = await client.kind(name, pool=pool)
        await (client.pause_kind if is_paused else client.resume_kind)(name, pool=pool)
        if not (pool or before.declared or before.warning):
            # An App's workers serve all its kinds in each pool, which hides a forgotten --pool.
            with suppress(CronoqError):  # the change is made, even without the hint
                for other in await client.kinds(text=name):
                    if other.name == name and other.declared:
                        here.output.warn(
                            f"{name} is declared in pool {other.pool}, which this does not "
                            f"affect; did you mean `--pool {other.pool}`?"
                        )
        return before

    before = here.run(work)
    # Any name can be paused, so a misspelled one would go unnoticed.
    if before.warning and not before.declared:
        here.output.warn(before.warning)
    is_changed = before.paused != is_paused
    if here.output.as_json:
        here.output.value({"pool": before.pool, "name": name, "changed": is_changed})
    elif is_changed:
        here.output.say(f"{'paused' if is_paused else 'resumed'} {name} in pool {before.pool}")
    else:
        was = "already" if is_paused else "not"
        here.output.say(f"{name} was {was} paused in pool {before.pool}")


@kinds.command()
def remove(context: typer.Context, name: Name, pool: ItsPool = "") -> None:
    """Remove a kind's declaration; its tasks and its pause stay."""
    here = session(context)
    is_removed = here.run(lambda client: client.remove_kind(name, pool=pool))
    if here.output.as_json:
        here.output.value({"removed": is_removed})
    elif is_removed:
        here.output.say("removed")
    else:
        here.output.error(f"{name} is not declared there; `cronoq kinds` shows the pools")
    raise typer.Exit(0 if is_removed else NOT_FOUND)


@kinds.command()
def declare(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="module:name of an App.")],
) -> None:
    """Declare an App's pools, resources and kinds without running it, as in a deploy script.

    It uses the endpoint and credentials of this command, since those of the code are rarely an
    admin's.
    """
    here = session(context)
    sys.path.insert(0, os.getcwd())
    try:
        found = load_source(name, here.target, {}, "WARNING")
    except Misconfigured, CronoqError:
        raise
    except Exception as error:
        traceback.print_exc()
        raise typer.Exit(FAILED) from error
    if not isinstance(found, App):
        raise Misconfigured(f"{name} is not an App")
    if (
        found._endpoint not in (None, "", here.target.endpoint)
        and not context.find_root().params["endpoint"]
    ):
        raise Misconfigured(
            f"the code connects to {found._endpoint}: name a server with --endpoint"
        )
    declared: Declared = here.run(found.declare)
    for warning in declared.warnings:
        here.output.warn(warning)
    if here.output.as_json:
        here.output.value(declared)
        return
    lines = [f"declared pool {one}" for one in declared.pools]
    lines += [f"declared resource {one}" for one in declared.resources]
    lines += [f"declared kind {one}{pool and f' in pool {pool}'}" for pool, one in declared.kinds]
    here.output.say("\n".join(lines) or "nothing has changed")


@kinds.command()
def export(context: typer.Context, pool: OnlyPool = "", kind: OnlyKinds = None) -> None:
    """Print the declared kinds as JSON, for `generate --from`.

    It holds only the declarations, so it changes only when they do.
    """
    records = [
        {
            "pool": one.pool,
            "name": one.name,
            "description": one.description,
            "options": msgspec.Raw(dumped(_options(one))),
            "payload_schema": one.payload_schema,
            "result_schema": one.result_schema,
        }
        for one in _selected(_declared(session(context), pool), pool, kind)
    ]
    sys.stdout.flush()
    sys.stdout.buffer.write(f"{_indented({'kinds': records})}\n".encode())
    sys.stdout.buffer.flush()


@kinds.command("generate")
def generate_definitions(
    context: typer.Context,
    language: Annotated[str, typer.Option(help="python, go, typescript or rust.")],
    source: Annotated[
        Path | None,
        typer.Option("--from", help="What `export` printed, or '-'. Default: ask the server."),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="A source file, or a directory for kinds.go and so on. Default: print."),
    ] = None,
    pool: OnlyPool = "",
    kind: OnlyKinds = None,
    package: Annotated[str, typer.Option(help="Go's package. Default: the directory's name.")] = "",
    check: Annotated[
        bool, typer.Option("--check", help="Write nothing; fail if --out is not up to date.")
    ] = False,
) -> None:
    """Generate typed definitions of the declared kinds."""
    here, language = session(context), language.lower()
    if language not in WRITERS:
        raise typer.BadParameter(f"--language: must be one of {', '.join(WRITERS)}")
    if check and out is None:
        raise typer.BadParameter("--check needs --out")
    if package and (language != "go" or not is_package_name(package)):
        raise typer.BadParameter("--package: must be the name of a Go package, with --language go")
    path = None if out is None else _file_of(out, WRITERS[language].suffix)
    package = package or package_name(path.resolve().parent.name if path else "")
    if source is None:
        found = [
            KindSchemas(k.pool, k.name, k.description, k.payload_schema, k.result_schema)
            for k in _declared(here, pool)
        ]
    else:
        found = _read_export(source)
    if not (selected := _selected(found, pool, kind)):
        here.output.error("no kind is declared: start a worker, or run `cronoq kinds declare`")
        raise typer.Exit(NOT_FOUND)
    generated = generate(selected, language, package)
    for warning in generated.warnings:
        here.output.warn(f"warning: {warning}")
    if path is None:
        sys.stdout.flush()
        sys.stdout.buffer.write(generated.source.encode())
        sys.stdout.buffer.flush()
    else:
        _save(here, path, generated.source.encode(), only_check=check)


def _file_of(out: Path, suffix: str) -> Path:
    if out.is_dir() or out.suffix not in {writer.suffix for writer in WRITERS.values()}:
        return out / f"kinds{suffix}"
    if out.suffix != suffix:
        raise typer.BadParameter(f"--out: a file of this language ends in {suffix}")
    return out


def _save(here: CommandSession, path: Path, source: bytes, *, only_check: bool) -> None:
    # git may have checked the file out with CRLF.
    before = path.read_bytes().replace(b"\r\n", b"\n") if path.exists() else b""
    is_changed = before != source
    if is_changed and not only_check:
        if before.strip() and HEADER.encode() not in before:
            raise Misconfigured(f"{path} was not generated by this command: choose another --out")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(source)
    if here.output.as_json:
        here.output.value({"file": str(path), "changed": is_changed})
    elif not is_changed:
        here.output.say(f"{path} is up to date")
    elif only_check:
        here.output.error(f"{path} is out of date: run this command without --check")
    else:
        here.output.say(f"wrote {path}")
    raise typer.Exit(FAILED if is_changed and only_check else 0)


def _declared(here: CommandSession, pool: str) -> list[KindInfo]:
    """All declared kinds. A part of them would make generated definitions disappear."""
    found = here.run(lambda client: client.kinds(pool, schemas=True))
    if shards := ", ".join(sorted(found.unavailable_shards)):
        here.output.error(f"these shards are unavailable or too old for this call: {shards}")
        raise typer.Exit(UNAVAILABLE)
    return sorted((one for one in found if one.declared), key=lambda one: (one.pool, one.name))


def _read_export(source: Path) -> list[KindSchemas]:
    raw = standard_input().read() if str(source) == "-" else source.read_bytes()
    try:
        # PowerShell's `>` writes UTF-16.
        found = msgspec.json.decode(raw.decode(encoding_of(raw, None)), type=_Export).kinds
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise Misconfigured(f"--from: not what `cronoq kinds export` prints: {error}") from None
    if len({(one.pool, one.name) for one in found}) < len(found):
        raise Misconfigured("--from: a kind of one pool is listed twice")
    return found


def _selected[K: (KindInfo, KindSchemas)](
    found: list[K], pool: str, names: list[str] | None
) -> list[K]:
    kept = [one for one in found if pool in ("", one.pool) and (not names or one.name in names)]
    if missing := sorted(set(names or ()) - {one.name for one in kept}):
        raise Misconfigured(f"--kind: not declared: {', '.join(missing)}")
    return kept


def _options(kind: KindInfo) -> dict[str, Any]:
    """The options that a kind sets, with maps in the order of their keys."""
    options = {}
    for name in DECLARABLE if kind.options else ():
        value = getattr(kind.options, name)
        if isinstance(value, RetryPolicy):
            # Zero stands for the pool's value, except as jitter.
            parts = msgspec.structs.asdict(value).items()
            value = {part: one for part, one in parts if one or (part, one) == ("jitter", 0)}
        if value not in (None, "", {}) and value is not False:
            options[name] = dict(sorted(value.items())) if isinstance(value, Mapping) else value
    return options


def _waiting(kind: KindInfo) -> int | str:
    return "hidden" if kind.waiting_hidden else kind.waiting


def _for_programs(kind: KindInfo, *without: str) -> dict[str, Any]:
    """Schemas are passed as they are: `Output.value` would turn their ids into text."""
    fields = {**msgspec.structs.asdict(kind), "options": _options(kind)}
    for name in ("payload_schema", "result_schema"):
        fields[name] = msgspec.Raw(msgspec.json.encode(fields[name]))
    return {name: value for name, value in fields.items() if name not in without}


def _indented(value: Any) -> str:
    return json_escaped(msgspec.json.format(msgspec.json.encode(value), indent=2).decode())
