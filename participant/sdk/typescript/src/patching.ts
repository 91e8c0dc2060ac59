/**
 * For integrations: returns an object's method, bound to it, before the integration replaces it. An inherited method is
 * looked up at each call, so that a later patch of its class, as by a spy or a tracer, still takes effect.
 */
export function originalMethod<Target extends object, Name extends keyof Target>(
  target: Target,
  name: Name,
): Target[Name] {
  const own = Object.hasOwn(target, name) ? target[name] : undefined;
  const call = (...args: unknown[]) =>
    Reflect.apply(own ?? Object.getPrototypeOf(target)[name], target, args);
  return call as Target[Name];
}
