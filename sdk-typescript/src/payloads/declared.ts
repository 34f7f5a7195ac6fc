/** Reads the fields of a schema and their defaults, which the Standard Schema interface does not tell. */

/** The part of a JSON Schema that tells fields and their defaults. */
export interface Declared {
  readonly default?: unknown;
  readonly const?: unknown;
  readonly properties?: Readonly<Record<string, Declared | undefined>>;
  readonly additionalProperties?: Declared | boolean;
  readonly items?: Declared | boolean;
  readonly prefixItems?: readonly Declared[];
  readonly anyOf?: readonly Declared[];
  readonly oneOf?: readonly Declared[];
  readonly allOf?: readonly Declared[];
  /** Read from the schema's own structure, which leaves out no default. */
  readonly isComplete?: boolean;
  /** Returns the default, anew if it is a function. */
  readonly makeDefault?: () => unknown;
  /** Whether the default is known to be an input, and not what a transform would return. */
  readonly isInput?: boolean;
  /** The name that zod or valibot has for its type; "bytes" for a `Uint8Array`, "any" if unknown. */
  readonly takes?: string;
  /** Whether it replaces what it refuses, as zod's `catch` does. */
  readonly hasFallback?: boolean;
  /** The type that it converts any value into, as zod's `coerce` does. */
  readonly coercesTo?: string;
  /** The schema that a pipe hands its value to. */
  readonly piped?: Declared;
  /** Whether it is a union that tries its members in turn. */
  readonly isUntagged?: boolean;
  /** Whether it is an object that keeps unknown fields. */
  readonly isLoose?: boolean;
  /** The values of an enum, or of several literals. */
  readonly choices?: readonly unknown[];
  /** The keys of a Map. */
  readonly keys?: Declared;
  /** The schema that this one wraps, which may be recursive. */
  readonly inner?: () => Declared;
}

type Fields = Record<string, unknown>;

/** On a wrapper: the schema that it stands for. */
export const ORIGINAL = Symbol.for("cronoq.originalSchema");

const ZOD_SCALARS = new Set(["string", "number", "bigint", "boolean", "date", "enum"]);
// A schema that wraps itself without a field in between has no end.
const LAYERS_MAX = 4096;
const literals = new WeakMap<Declared, [string, unknown][]>();
const known = new WeakMap<object, Declared>();

/** Describes the input of a schema of zod or valibot, or of one that offers a JSON Schema. */
export function declaredBy(schema: object): Declared {
  let declared = known.get(schema);
  if (declared === undefined) {
    declared =
      ORIGINAL in schema ? declaredBy(schema[ORIGINAL] as object) : describe(schema as Fields);
    known.set(schema, declared);
  }
  return declared;
}

function describe(schema: Fields): Declared {
  const standard = schema["~standard"] as
    { vendor?: string; jsonSchema?: { input(options: object): Declared } } | undefined;
  if (standard?.vendor === "zod") {
    const def = definitionOf(schema);
    const { bag } = Object(schema["_zod"]) as { bag?: Fields };
    const isPreprocessed = (def["effect"] as Fields | undefined)?.["type"] === "preprocess";
    const type = def["coerce"] === true || isPreprocessed ? "any" : zodTypeOf(def);
    const takes = isBytes(bag?.["Class"]) ? "bytes" : type;
    const keys = later(def["keyType"]);
    return {
      ...ofZod(def),
      takes,
      keys,
      ...(def["coerce"] === true && { coercesTo: zodTypeOf(def) }),
      piped: later(def["out"]),
      hasFallback: type === "catch",
      isComplete: true,
    };
  }
  if (standard?.vendor === "valibot") {
    const dependsOnInput = typeof schema["getter"] === "function" && schema["getter"].length > 0;
    const type = dependsOnInput ? "any" : String(schema["type"]);
    const takes = isBytes(schema["class"]) ? "bytes" : type;
    const keys = later(schema["key"]);
    return {
      ...ofValibot(schema),
      takes,
      keys,
      hasFallback: "fallback" in schema,
      isComplete: true,
    };
  }
  try {
    return standard?.jsonSchema?.input({ target: "draft-2020-12" }) ?? {};
  } catch {
    return {}; // Its output still tells the defaults that no transform changes.
  }
}

export function isBytes(constructor: unknown): boolean {
  return constructor === Uint8Array || constructor === Buffer;
}

function definitionOf(schema: unknown): Fields {
  const { _def: older, _zod: newer } = Object(schema) as { _def?: Fields; _zod?: { def: Fields } };
  return newer?.def ?? older ?? {};
}

/** Takes a definition of zod 4, which has a `type`, or of zod 3, which has a `typeName`. */
function zodTypeOf(def: Fields): string {
  return "typeName" in def
    ? String(def["typeName"]).slice("Zod".length).toLowerCase()
    : String(def["type"]);
}

function ofZod(def: Fields): Declared {
  const isOlder = "typeName" in def;
  const type = zodTypeOf(def);
  switch (type) {
    case "object": {
      const rest = def["catchall"];
      const hasRest = rest !== undefined && zodTypeOf(definitionOf(rest)) !== "never";
      return {
        properties: eachOf(called(def["shape"])),
        isLoose: hasRest || def["unknownKeys"] === "passthrough",
        ...(hasRest && { additionalProperties: later(rest) }),
      };
    }
    case "array":
      return { items: later(def["element"] ?? def["type"]) };
    case "set":
      return { items: later(def["valueType"]) };
    case "tuple":
      return { prefixItems: listOf(def["items"]), items: later(def["rest"]) };
    case "record":
    case "map":
      return { additionalProperties: later(def["valueType"]) };
    case "union":
    case "discriminatedunion":
      return { anyOf: listOf(def["options"]), isUntagged: !("discriminator" in def) };
    case "intersection":
      return { allOf: listOf([def["left"], def["right"]]) };
    case "literal": {
      const values = (def["values"] ?? [def["value"]]) as unknown[];
      return values.length === 1 ? { const: values[0] } : { choices: values };
    }
    case "enum":
    case "nativeenum":
      return { choices: Object.values(Object(def["entries"] ?? def["values"]) as Fields) };
    case "lazy":
      return lazily(def["getter"]);
    case "default":
    case "prefault":
      return {
        ...later(def["innerType"]),
        makeDefault: () => (isOlder ? called(def["defaultValue"]) : def["defaultValue"]),
        // zod 4 returns a `default` without passing it to the inner schema.
        isInput: isOlder || type === "prefault" || keepsScalars(definitionOf(def["innerType"])),
      };
    default:
      return later(
        def["innerType"] ?? def["in"] ?? def["schema"] ?? (type === "branded" && def["type"]),
      );
  }
}

/** Checks such as `trim` change a value without changing its type. */
function keepsScalars({ checks, type }: Fields): boolean {
  const overwrites = (check: unknown): boolean =>
    (check as { _zod?: { def?: Fields } })._zod?.def?.["check"] === "overwrite";
  return ZOD_SCALARS.has(String(type)) && !(Array.isArray(checks) && checks.some(overwrites));
}

function ofValibot(schema: Fields): Declared {
  const { default: given, entries, getter, item, items, options, type, value, wrapped } = schema;
  const members = type === "intersect" ? "allOf" : "anyOf";
  return {
    isUntagged: type === "union",
    isLoose: type === "loose_object" || type === "object_with_rest",
    ...(entries === undefined ? {} : { properties: eachOf(entries) }),
    ...(item === undefined ? {} : { items: later(item) }),
    ...(items === undefined ? {} : { prefixItems: listOf(items) }),
    ...(type === "tuple_with_rest" ? { items: later(schema["rest"]) } : {}),
    ...(type === "object_with_rest" ? { additionalProperties: later(schema["rest"]) } : {}),
    ...(type === "record" || type === "map" ? { additionalProperties: later(value) } : {}),
    ...(type === "set" ? { items: later(value) } : {}),
    ...(type === "enum" || type === "picklist" ? { choices: options as unknown[] } : {}),
    ...(type === "literal" ? { const: schema["literal"] } : {}),
    ...(["union", "variant", "intersect"].includes(String(type)) && { [members]: listOf(options) }),
    ...(wrapped === undefined ? {} : later(wrapped)),
    ...(type === "lazy" && lazily(getter)),
    ...(given === undefined ? {} : { makeDefault: () => called(given), isInput: true }),
  };
}

function called(value: unknown): unknown {
  return typeof value === "function" ? (value as () => unknown)() : value;
}

function later(schema: unknown): Declared {
  return typeof schema === "object" && schema !== null ? { inner: () => declaredBy(schema) } : {};
}

/** A getter usually builds its schema anew, so it is called only once. */
function lazily(getter: unknown): Declared {
  let made: Declared | undefined;
  return { inner: () => (made ??= declaredBy(Object(called(getter)) as object)) };
}

function listOf(schemas: unknown): Declared[] {
  return Array.from(schemas as Iterable<unknown>, later);
}

function eachOf(fields: unknown): Record<string, Declared> {
  return Object.fromEntries(
    Object.entries(fields as Fields).map(([name, each]) => [name, later(each)]),
  );
}

/** Returns a declaration and those in it that apply to the same value, the outermost first. */
export function layersOf(declared: Declared | boolean | undefined, value: unknown): Declared[] {
  return layersWith(declared, (member) => mayTake(member, value));
}

function layersWith(
  declared: Declared | boolean | undefined,
  isEntered: (member: Declared) => boolean,
): Declared[] {
  const layers = new Set(typeof declared === "object" ? [declared] : []);
  for (const { allOf = [], anyOf, inner, oneOf } of layers) {
    if (layers.size < LAYERS_MAX) {
      const members = (anyOf ?? oneOf ?? []).filter(isEntered);
      for (const layer of [...(inner ? [inner()] : []), ...allOf, ...members]) {
        layers.add(layer);
      }
    }
  }
  return [...layers];
}

/** False if a union's member has a literal field with another value. */
function mayTake(member: Declared, value: unknown): boolean {
  return (
    typeof value !== "object" ||
    value === null ||
    literalsOf(member).every(([name, literal]) => {
      const given = (value as Fields)[name];
      return given === undefined || typeof given === "object" || given === literal;
    })
  );
}

/** The fields that allow only one value. */
function literalsOf(member: Declared): [string, unknown][] {
  if (typeof member !== "object") {
    return []; // JSON Schema allows a boolean.
  }
  let found = literals.get(member);
  if (found === undefined) {
    found = layersWith(member, () => false)
      .flatMap(({ properties = {} }) => Object.entries(properties))
      .flatMap(([name, field]): [string, unknown][] => {
        const layer = layersWith(field, () => false).find(
          (it) => "const" in it || it.hasFallback === true || it.takes === "any",
        );
        return layer && "const" in layer && layer.hasFallback !== true ? [[name, layer.const]] : [];
      });
    literals.set(member, found);
  }
  return found;
}
