// The optional features of section 5 of the specification, and the requests that need them.

import type { About, Replaces, Request } from "../wire/messages.ts";

const LARGE_VALUES = 1;
const ABOUT = 2;
const LISTINGS = 4;
const REDUNDANCY = 16;
const CONSENSUS = 64;
const OBJECTS = 128;
const WATCH = 256;
export const CATALOG = 2048;
const PROTECT = 65536;

/** The features that this client requests. */
export const FEATURES = LARGE_VALUES | ABOUT | LISTINGS | REDUNDANCY | CONSENSUS | OBJECTS | WATCH | CATALOG | PROTECT;

const forCondition = ({ replaces }: { replaces: Replaces }) => (replaces.kind === "Revision" ? CONSENSUS : 0);
const forMetadata = ({ about }: { about: About }) => (about.description ? ABOUT : 0) | (about.lock ? PROTECT : 0);

/** The features that a node needs for a request. An older node would ignore part of it, or fail without naming the cause. */
export function featuresOf(request: Request): number {
  switch (request.kind) {
    case "Put":
    case "FinishUpload":
      return forCondition(request.body) | forMetadata(request.body);
    case "Delete":
      return forCondition(request.body);
    case "BatchPut":
      return [...request.body.items.map(forCondition), ...request.body.about.map((about) => ABOUT | forMetadata({ about }))].reduce(
        (all, each) => all | each,
        0,
      );
    case "List":
      return request.body.delimiter.length > 0 || request.body.quorum ? LISTINGS : 0;
    case "BucketCreate": {
      const { rule, state, lock } = request.body.bucket.settings;
      return (rule === "Consensus" ? CONSENSUS : 0) | (state ? OBJECTS : 0) | (lock ? PROTECT : 0);
    }
    case "BeginUpload":
      return LARGE_VALUES;
    case "DiscardParts":
      return REDUNDANCY;
    case "GetVersions":
      return OBJECTS;
    case "EditVersion":
      return request.body.edit.kind === "Remove" ? OBJECTS : PROTECT;
    case "ListDigests":
    case "GetState":
    case "BatchGetState":
    case "RecentKeys":
      return WATCH;
    default:
      return 0;
  }
}
