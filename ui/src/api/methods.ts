// The types of API calls. A result that is a string map has no declared keys, so its caller narrows it with `as`.

import type { Methods } from "./generated/methods";
import type { Ref } from "./generated/records";

export type Method = keyof Methods;
/** The methods that can run as a task. */
export type TaskMethod = { [M in Method]: Methods[M][2] extends true ? M : never }[Method];
export type Callable = Method | `Async.${TaskMethod}`;
/** A method, or an HTTP request, that a role can permit. */
export type Permission = Method | `http/${string}`;

export type ParametersOf<M extends Callable> = M extends Method
  ? Methods[M][0]
  : M extends `Async.${infer Name extends Method}`
    ? Methods[Name][0]
    : never;
export type ResultOf<M extends Callable> = M extends Method ? Methods[M][1] : Ref;

/** A method together with its parameters. */
export type Call<M extends Callable = Method> = M extends Callable
  ? [M, ...ParametersOf<M>]
  : never;

/** A method that runs as a task, with the parameters that follow its object. */
export type ObjectCall<M extends TaskMethod = TaskMethod> = M extends TaskMethod
  ? ParametersOf<M> extends [Ref, ...infer Rest]
    ? { method: M; parameters: Rest }
    : never
  : never;
