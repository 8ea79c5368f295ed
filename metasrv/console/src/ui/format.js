// Formatting of numbers, durations and times for display.

import { recall } from "./api.js";
import { now } from "./live.js";

const WHOLE = new Intl.NumberFormat("en");
const SHORT = new Intl.NumberFormat("en", { notation: "compact" });

export const number = (value) => WHOLE.format(value);
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const capital = (text) =>
  /^(etcd|metasrv|metactl)/.test(text) ? text : text.replace(/^[a-z]+ /, (word) => word[0].toUpperCase() + word.slice(1));
export const spaced = (name) => name?.replaceAll("_", " ");
export const rate = (value) => Number.isFinite(value) ? `${SHORT.format(value).replace("K", "k")}/s` : "unknown";

export function bytes(value) {
  if (!Number.isFinite(value)) return "unknown";
  const power = Math.min(5, Math.floor(Math.log2(value || 1) / 10));
  return `${Number((value / 1024 ** power).toPrecision(3))} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

export function span(ms) {
  const units = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000]];
  const [unit, length] = units.find(([, length]) => ms >= 2 * length) ?? ["s", 1000];
  return `${Math.floor(Math.max(ms, 0) / length)} ${unit}`;
}

export const age = (time) => span(now() - Date.parse(time));
export const showsUtc = () => recall("zone") === "utc";

function offsetMinutes(time) {
  return showsUtc() ? 0 : -new Date(time).getTimezoneOffset();
}

/** Returns the date and the time of day in the selected time zone. */
function parts(time) {
  return new Date(new Date(time).getTime() + offsetMinutes(time) * 60_000).toISOString().slice(0, 19).split("T");
}

/** Formats a time so that metactl reads it as the same moment: `14:03:07` for today in local time, and otherwise with its zone. */
export function clock(time) {
  const [date, ofDay] = parts(time);
  const suffix = showsUtc() ? "Z" : zone(time);
  if (date !== parts(now())[0]) return `${date}T${ofDay}${suffix}`;
  return showsUtc() ? ofDay + suffix : ofDay;
}

/** Returns the label of the selected time zone: `UTC`, or the local offset such as `+05:30`. */
export function zone(time = Date.now()) {
  const minutes = offsetMinutes(time);
  return showsUtc() ? "UTC" : (minutes < 0 ? "-" : "+") + new Date(Math.abs(minutes) * 60_000).toISOString().slice(11, 16);
}

/**
 * Converts `14:03`, `14:03:07` or `2026-12-18 14:03` from the selected time zone to RFC 3339. As in metactl, a time of day that is
 * an hour or more ahead means yesterday. Other input, such as `10m`, is passed on for the server to parse.
 */
export function typedTime(text) {
  const [, date, hour, rest] = text?.trim().match(/^(?:(\d{4}-\d\d-\d\d)[ T])?(\d\d?)(:\d\d(?::\d\d)?)$/) ?? [];
  // metactl reads a date with seconds but without an offset as UTC, and so does the server.
  if (!hour || (date && rest.length > 3)) return text;
  const on = (day) => new Date(`${day}T${hour.padStart(2, "0")}${rest}${showsUtc() ? "Z" : ""}`);
  const time = on(date ?? parts(now())[0]);
  return (!date && time - now() >= 3_600_000 ? on(parts(now() - 86_400_000)[0]) : time).toJSON() ?? text;
}
