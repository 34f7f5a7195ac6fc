// Which tenant causes the load.
import { html } from "../markup.js";
import { query } from "../api.js";
import { usePoll, useTitle } from "../hooks.js";
import { to } from "../links.js";
import { Find, Missing, Trouble } from "../parts.js";
import { TenantTable } from "../tables.js";

const SHOWN = 200;

export function Tenants({ values }) {
  const text = values.get("text") ?? "";
  const [view, error] = usePoll(`/v1/load${query({ text, limit: SHOWN })}`, 3000);
  useTitle(text, "Tenants");
  return html`
    <h1>Tenants</h1>
    <${Find} label="Part of a tenant's name" text=${text} address=${to.tenant}/>
    <${Trouble} error=${error}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    <section class="card"><${TenantTable} tenants=${view?.tenants} most=${SHOWN} missing=${view?.unavailable_shards}/>
      <p class="dim">Up to ${SHOWN}, the busiest first. Tasks without a tenant are left out. Totals count since the leader took over, and a redrive does not lower them; recent means the last five to ten minutes.</p></section>`;
}
