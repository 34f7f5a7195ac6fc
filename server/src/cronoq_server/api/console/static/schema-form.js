// A form for a payload, built from its JSON Schema.
//
// A schema is read into a shape, and the form's state is a draft of the same structure: text for a
// scalar, a Map for an object, an array for a list, and undefined for what is left out. The payload
// is written as text, since a JavaScript number would round a 64-bit integer. Whatever has no control
// of its own, such as a union or a map, is entered as JSON.
import { useState } from "./lib/preact.js";
import { html } from "./markup.js";

// Deeper values are entered as JSON; this also ends a schema that requires itself.
const DEPTH_MAX = 6;
const REFERENCES_MAX = 16;
const CONTROLS_MAX = 300;
const JSON_NUMBER = /^-?(0|[1-9]\d*)(\.\d+)?(e[+-]?\d+)?$/i;

const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
// `api.js` keeps long numbers as raw JSON. One that is still a number was rounded, by a browser without `JSON.rawJSON`.
const isRounded = (value) => (typeof value === "object" ? Object.values(value ?? {}).some(isRounded) : Number.isInteger(value) && !Number.isSafeInteger(value));
const listed = (value) => (Array.isArray(value) ? value : []);

function resolve(reference, root) {
  if (!/^#($|\/)/.test(reference)) return undefined;
  const steps = reference.split("/").slice(1).map((step) => step.replaceAll("~1", "/").replaceAll("~0", "~"));
  return steps.reduce((found, step) => (isObject(found) && Object.hasOwn(found, step) ? found[step] : undefined), root);
}

// Looks through references and through a union with null; the outer description and default win.
function unwrap(given, root) {
  let [schema, isNullable, notes] = [given, false, {}];
  for (let step = 0; step < REFERENCES_MAX && isObject(schema); step += 1) {
    notes = { description: notes.description ?? schema.description, default: notes.default ?? schema.default };
    const members = listed(schema.anyOf ?? schema.oneOf ?? schema.allOf);
    const others = members.filter((one) => one?.type !== "null");
    isNullable ||= others.length < members.length || listed(schema.type).includes("null") || listed(schema.enum).includes(null);
    if (schema.properties && (schema.$ref || members.length)) break;
    if (schema.$ref) schema = resolve(schema.$ref, root);
    else if (others.length === 1) [schema] = others;
    else if (!others.length) return { schema, isNullable, ...notes };
    else if (others.every((one) => one?.const !== undefined || one?.enum)) schema = { enum: others.flatMap((one) => one.enum ?? [one.const]) };
    else break;
  }
  return { schema: {}, isNullable, ...notes };
}

const FORMAT_HINTS = new Map([
  ["date", "date, such as 2030-01-31"],
  ["duration", "duration, such as PT1H30M"],
  ["decimal", "decimal, such as 1.50"],
]);

function shapeOf(given, root, depth) {
  const { schema, ...shape } = unwrap(given, root);
  const types = [schema.type].flat().filter((one) => one !== "null");
  const type = types.length === 1 && depth < DEPTH_MAX ? types[0] : undefined;
  const choices = schema.const !== undefined ? [schema.const] : type === "boolean" ? [true, false] : listed(schema.enum).filter((one) => one !== null);
  if (choices.length && !isRounded(choices)) return { ...shape, control: "choice", choices };
  if (schema.type === "null") return { ...shape, control: "none", isNullable: true };
  if (type === "object" && (Object.keys(schema.properties ?? {}).length || schema.additionalProperties === false) && !schema.patternProperties) {
    const fields = () => Object.entries(schema.properties ?? {}).map(([name, one]) => ({ ...shapeOf(one, root, depth + 1), name, isRequired: listed(schema.required).includes(name) }));
    return { ...shape, control: "object", fields };
  }
  if (type === "array" && isObject(schema.items) && !schema.prefixItems) return { ...shape, control: "list", item: () => ({ ...shapeOf(schema.items, root, depth + 1), isRequired: true }) };
  if (type === "string") return { ...shape, control: schema.format === "date-time" ? "time" : "text", hint: schema.contentEncoding ?? FORMAT_HINTS.get(schema.format) ?? schema.format };
  return { ...shape, control: type === "integer" || type === "number" ? type : "json", hint: type === "integer" || type === "number" ? type : "JSON" };
}

// Whether the user has to fill it in. An optional object or list is left out until it is added.
const isNeeded = (shape) => shape.isRequired && !shape.isNullable;

function isSmall(shape, budget = { left: CONTROLS_MAX }) {
  budget.left -= 1;
  return budget.left > 0 && (shape.control !== "object" || !isNeeded(shape) || shape.fields().every((field) => isSmall(field, budget)));
}

// The JSON text of a draft, or undefined if it is left out.
function written(shape, draft, path) {
  const refuse = (why) => { throw new Error(`${path || "The payload"} ${why}.`); };
  const isEmpty = draft === undefined || draft === "";
  if (isEmpty && !isNeeded(shape)) return shape.isRequired ? "null" : undefined;
  const text = typeof draft === "string" ? draft.trim() : "";
  switch (shape.control) {
    case "object": {
      const members = shape.fields().map((field) => [field.name, written(field, draft?.get(field.name), path ? `${path}.${field.name}` : field.name)]);
      return `{${members.filter(([, one]) => one !== undefined).map(([name, one]) => `${JSON.stringify(name)}:${one}`).join(",")}}`;
    }
    case "list":
      return `[${(draft ?? []).map((item, index) => written(shape.item(), item, `${path}[${index + 1}]`)).join(",")}]`;
    case "text":
      return JSON.stringify((draft ?? "").replace(/^(.*)\n+$/, "$1")); // A copied cell ends with a line break.
    case "choice":
      return isEmpty && shape.choices.length > 1 ? refuse("is missing") : JSON.stringify(shape.choices[Number(text)]);
    case "time":
      if (Number.isNaN(Date.parse(text))) refuse("needs a date and a time");
      if (!text.includes(`T${new Date(text).toTimeString().slice(0, 5)}`)) refuse("is a time that your zone's clocks skip");
      return JSON.stringify(new Date(text));
    case "integer":
      return /^-?\d+$/.test(text) ? String(BigInt(text)) : refuse("must be a whole number");
    case "number":
      return JSON_NUMBER.test(text) ? text : refuse("must be a number, such as 1.5");
    default:
      try {
        JSON.parse(text);
      } catch {
        refuse("must be JSON");
      }
      return text;
  }
}

function Control({ shape, label, draft, set }) {
  if (shape.control === "none") return null;
  if (shape.control === "object" || shape.control === "list") return html`<${Group} shape=${shape} label=${label} draft=${draft} set=${set}/>`;
  const shown = (value) => (typeof value === "string" && value.trim() ? value : JSON.stringify(value));
  const given = { value: draft ?? "", onInput: (event) => set(event.target.value) };
  const placeholder = shape.default != null && shape.default !== "" && !isRounded(shape.default) ? shown(shape.default) : undefined;
  let input = html`<input ...${given} placeholder=${placeholder}/>`;
  // An input would drop the line breaks of pasted text.
  if (shape.control === "text" && !shape.hint) input = html`<textarea ...${given} rows=${given.value.split("\n", 8).length} placeholder=${placeholder}/>`;
  if (shape.control === "time") input = html`<input ...${given} type="datetime-local" step="1"/>`;
  if (shape.control === "json") input = html`<textarea ...${given} class="mono" rows="3" spellcheck=${false} placeholder=${placeholder}/>`;
  if (shape.control === "choice") {
    const isFixed = isNeeded(shape) && shape.choices.length === 1;
    input = html`<select ...${given}>${!isFixed && html`<option value="">${placeholder && `(${placeholder})`}</option>`}
      ${shape.choices.map((one, index) => html`<option value=${isFixed ? "" : String(index)}>${shown(one)}</option>`)}</select>`;
  }
  const hints = [shape.control === "time" ? "your time zone" : shape.hint, !isNeeded(shape) && "optional"].filter((one) => typeof one === "string");
  return html`<label><span><b>${label}</b> ${hints.join(", ")}</span>${input}<${Note} of=${shape}/></label>`;
}

const Note = ({ of }) => typeof of.description === "string" && html`<span class="dim small">${of.description.split("\n\n")[0]}</span>`;

function Members({ shape, label, draft, set }) {
  if (shape.control === "object") {
    return shape.fields().map((field) => html`<${Control} key=${field.name} shape=${field} label=${field.name} draft=${draft?.get(field.name)}
      set=${(value) => set(new Map(draft).set(field.name, value))}/>`);
  }
  const items = draft ?? [];
  return html`${items.map((item, index) => html`<div class="item">
      <${Control} shape=${shape.item()} label=${`${label} ${index + 1}`} draft=${item} set=${(value) => set(items.with(index, value))}/>
      <button type="button" aria-label=${`Remove ${label} ${index + 1}`} onClick=${() => set(items.toSpliced(index, 1))}>Remove</button></div>`)}
    <button type="button" aria-label=${`Add an item to ${label}`} onClick=${() => set([...items, undefined])}>Add an item</button>`;
}

function Group({ shape, label, draft, set }) {
  const toggle = (event) => set(event.target.checked ? (shape.control === "list" ? [] : new Map()) : undefined);
  const isShown = isNeeded(shape) || draft !== undefined;
  return html`<fieldset>
    <legend>${isNeeded(shape) ? html`<b>${label}</b>` : html`<label><input type="checkbox" checked=${isShown} onChange=${toggle}/> <b>${label}</b> optional</label>`}</legend>
    <${Note} of=${shape}/>
    ${isShown && (isSmall({ ...shape, isRequired: true, isNullable: false })
      ? html`<${Members} shape=${shape} label=${label} draft=${draft} set=${set}/>`
      : html`<p class="dim">It has too many fields for a form: edit the payload as JSON.</p>`)}
  </fieldset>`;
}

// `onSubmit(read, form)` gets a function that returns the payload's JSON text, or undefined for no
// payload, and throws if a field is wrong.
export function PayloadForm({ schema: latest, onSubmit, children }) {
  const [state, setState] = useState({});
  const { draft, json } = state;
  // A draft means nothing under another schema, so it keeps its own through a deploy.
  const schema = draft === undefined ? latest : state.schema;
  const isOutdated = JSON.stringify(schema) !== JSON.stringify(latest);
  const shape = { ...shapeOf(schema ?? {}, schema, 0), isRequired: true, description: undefined };
  const hasForm = shape.control !== "json" && isSmall(shape);
  const isJson = !hasForm || json !== undefined;
  const change = (values) => setState({ ...state, schema, ...values });
  const read = () => (isJson ? written({ control: "json" }, json, "") : shape.control === "none" ? undefined : written(shape, draft, ""));
  function toggle() {
    let text = "";
    try {
      text = read() ?? "";
    } catch {
      // An incomplete form has no JSON yet.
    }
    change({ json: isJson ? undefined : text, unedited: text });
  }
  const members = { shape, label: "Payload", draft, set: (value) => change({ draft: value }) };
  return html`<form class="payload" onSubmit=${(event) => { event.preventDefault(); onSubmit(read, event.target); }}>
    ${isJson
      ? html`<${Control} shape=${{ control: "json", hint: "JSON" }} label="Payload" draft=${json} set=${(value) => change({ json: value })}/>`
      : html`<${shape.control === "object" && isNeeded(shape) ? Members : Control} ...${members}/>`}
    ${hasForm && html`<button type="button" class="quiet" onClick=${toggle}>${!isJson ? "Edit as JSON" : json === state.unedited ? "Use the form" : "Discard this JSON and use the form"}</button>`}
    ${isOutdated && html`<p class="note warn" role="alert">The payload's schema has changed since you began, so your entries may no longer fit.${" "}
      <button type="button" onClick=${() => setState({})}>Start a new form</button></p>`}
    ${children}
  </form>`;
}
