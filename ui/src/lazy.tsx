// Lazy loading of components, which keeps the initial download small.

import { signal, type Signal } from "@preact/signals";
import type { ComponentType } from "preact";
import { sleep } from "./api/xenapi";
import { OtherMasterLinks } from "./other-master-links";

/** The delay between attempts to load a component while the master is unreachable. It may only be restarting. */
const RETRY_DELAY_MS = 1_000;

const loaders: (() => Promise<unknown>)[] = [];
let isLoading = false;

/**
 * Preload all lazy modules, because the master that serves them may fail before they are needed.
 * They are loaded sequentially to leave bandwidth for other requests. Only the first call has an
 * effect.
 */
export async function preloadAll(): Promise<void> {
  if (isLoading) return;
  isLoading = true;
  for (const load of loaders) await load();
}

/** Register a module loader for preloading, and return it. */
export function registerPreload<Module>(load: () => Promise<Module>): () => Promise<Module> {
  loaders.push(() => load().catch(() => undefined)); // the error is reported when the module is actually used
  return load;
}

/** A lazily loaded component. `load` starts loading it before it is rendered. */
type LazyComponent<T> = ComponentType<T> & { load: () => unknown };

/**
 * Return a component that is imported on first use or by preloadAll. A failed import is retried
 * until it succeeds. The component renders nothing while it loads, and a notice with links to the
 * other masters after a failed attempt.
 */
export function lazy<T extends object>(
  importComponent: () => Promise<ComponentType<T>>,
): LazyComponent<T> {
  const component: Signal<ComponentType<T> | null> = signal(null);
  const hasFailed = signal(false);
  let loading: Promise<void> | undefined;
  const load = () => (loading ??= loadWithRetry());

  async function loadWithRetry(): Promise<void> {
    while (!component.peek()) {
      try {
        component.value = await importComponent();
      } catch {
        hasFailed.value = true;
        await sleep(RETRY_DELAY_MS);
      }
    }
  }

  loaders.push(load);
  const Wrapper: ComponentType<T> = (props) => {
    const LazyComponent = component.value;
    if (LazyComponent) return <LazyComponent {...props} />;
    void load();
    return hasFailed.value ? <LoadError /> : null;
  };
  return Object.assign(Wrapper, { load });
}

function LoadError() {
  return (
    <p class="lost">
      This part of the web UI will load when {location.host} responds. <OtherMasterLinks />
    </p>
  );
}
