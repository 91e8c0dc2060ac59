export default {
  serverExternalPackages: ['synod-sdk'],
  // The parent directory is another project.
  turbopack: { root: import.meta.dirname },
};
