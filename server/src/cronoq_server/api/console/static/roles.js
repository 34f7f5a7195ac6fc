// What the visitor's role allows. The server decides; this only keeps useless controls off the page.
import { createContext, useContext } from "./lib/preact.js";

export const Who = createContext({});
export const seesAll = (who) => ["admin", "viewer"].includes(who.role);
export const mayChange = (who) => who.role !== "viewer";
export const useWho = () => useContext(Who);
